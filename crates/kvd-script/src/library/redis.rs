//! The `redis` library: `redis.call` and `redis.pcall`, which pass commands to the host, and their helper functions.

use std::cell::RefCell;
use std::rc::Rc;

use mlua::Value;

use crate::convert::{self, Fields, tagged, trim_newlines};
use crate::fault::{Outcome, raise};
use crate::native::{Call, Library, Text, until_nul};
use crate::number;
use crate::run::{Failure, Halt, Host};

/// The version that the server reports in INFO and HELLO.
const VERSION: &str = "7.4.0";
const CONSTANTS: [(&str, i32); 10] = [
    ("REDIS_VERSION_NUM", 0x07_04_00),
    ("LOG_DEBUG", 0),
    ("LOG_VERBOSE", 1),
    ("LOG_NOTICE", 2),
    ("LOG_WARNING", 3),
    ("REPL_NONE", 0),
    ("REPL_AOF", 1),
    ("REPL_SLAVE", 2),
    ("REPL_REPLICA", 2),
    ("REPL_ALL", 3),
];
/// The maximum capacity of a buffer that is kept for reuse after a command.
const BUFFER_BYTES_MAX: usize = 16 << 10;
/// The maximum number of command arguments that are passed without a heap allocation.
const INLINE_ARGUMENTS_MAX: usize = 16;

pub(super) fn install(library: &Library<'_>, fields: &Rc<Fields>, host: &Rc<RefCell<dyn Host>>) -> mlua::Result<()> {
    let redis = Rc::new(Redis {
        host: Rc::clone(host),
        fields: Rc::clone(fields),
        request: RefCell::default(),
        reply: RefCell::default(),
    });
    let add = |name, body: fn(&Redis, &Call<'_>) -> Outcome<Value>| {
        let redis = Rc::clone(&redis);
        library.add(name, move |call| body(&redis, call))
    };

    add("call", |redis, call| redis.command(call)?.or_else(raise))?;
    add("pcall", |redis, call| redis.command(call)?.or_else(Ok))?;
    add("acl_check_cmd", Redis::allows)?;
    add("error_reply", Redis::error_reply)?;
    add("status_reply", Redis::status_reply)?;
    add("sha1hex", Redis::sha1_hex)?;
    add("log", Redis::log)?;
    add("setresp", Redis::set_protocol)?;
    add("set_repl", Redis::set_replication)?;

    // These functions are stubs, because kvd always replicates a script's effects and has no debugger.
    add("replicate_commands", |_, _| Ok(Value::Boolean(true)))?;
    add("breakpoint", |_, _| Ok(Value::Boolean(false)))?;
    add("debug", |_, _| Ok(Value::Nil))?;

    CONSTANTS.into_iter().try_for_each(|(name, value)| library.table.raw_set(name, value))?;
    library.table.raw_set("REDIS_VERSION", VERSION)
}

struct Redis {
    host: Rc<RefCell<dyn Host>>,
    fields: Rc<Fields>,
    /// A command's concatenated arguments and the end offset of each. The buffers are reused across commands.
    request: RefCell<(Vec<u8>, Vec<usize>)>,
    reply: RefCell<Vec<u8>>,
}

impl Redis {
    /// Executes a command. The inner error is the error table that `redis.call` raises and `redis.pcall` returns.
    fn command(&self, call: &Call<'_>) -> Outcome<Result<Value, Value>> {
        let mut reply = self.reply.take();
        let is_resp3 = call.context.is_resp3.get();
        match self.call_host(call, |host, arguments| host.call(arguments, is_resp3, &mut reply))? {
            Ok(Ok(())) => call.limits.spend_command()?,
            Ok(Err(Halt)) => return Err(call.limits.abort(Failure::Halted)),
            Err(error) => return Ok(Err(error)),
        }

        let value = convert::read(call, &self.fields, &mut &reply[..])?;
        let is_error = reply.starts_with(b"-");
        if reply.capacity() <= BUFFER_BYTES_MAX {
            reply.clear();
            self.reply.replace(reply);
        }
        Ok(if is_error { Err(value) } else { Ok(value) })
    }

    fn allows(&self, call: &Call<'_>) -> Outcome<Value> {
        match self.call_host(call, |host, arguments| host.allows(arguments))?.or_else(raise)? {
            Ok(is_allowed) => Ok(Value::Boolean(is_allowed)),
            Err(text) => self.raise_error(call, &text),
        }
    }

    /// Passes the call's arguments to the host as byte strings. The inner error is an error table for invalid
    /// arguments.
    fn call_host<T>(
        &self,
        call: &Call<'_>,
        use_host: impl FnOnce(&mut dyn Host, &[&[u8]]) -> T,
    ) -> Outcome<Result<T, Value>> {
        // `wide.lua` passes the arguments as a table, followed by their count.
        let packed = if call.context.is_wide { Some(call.table(1)?) } else { None };
        let count = if packed.is_some() { call.integer(2)? as usize } else { call.count() };
        if count == 0 {
            return self.error(call, b"ERR Please specify at least one argument for this redis lib call").map(Err);
        }

        let (mut bytes, mut ends) = self.request.take();
        for at in 1..=count {
            call.limits.spend_values(1)?;
            let element = packed.map(|table| table.raw_get::<Value>(at)).transpose()?;
            let value = element.as_ref().unwrap_or_else(|| call.value(at));
            match (value, number::of(value)) {
                (Value::String(string), _) => call.limits.append(&mut bytes, &string.as_bytes())?,
                (_, Some(number)) => number::write_argument(&mut bytes, number),
                _ => {
                    return self
                        .error(call, b"ERR Lua redis lib command arguments must be strings or integers")
                        .map(Err);
                }
            }
            ends.push(bytes.len());
        }

        // Slice the concatenated bytes into arguments.
        let mut inline = [&[][..]; INLINE_ARGUMENTS_MAX];
        let mut allocated = Vec::new();
        let arguments = inline.get_mut(..ends.len()).unwrap_or_else(|| {
            allocated.resize(ends.len(), &[][..]);
            &mut allocated
        });
        let mut start = 0;
        for (argument, &end) in arguments.iter_mut().zip(&ends) {
            *argument = &bytes[start..end];
            start = end;
        }

        let result = use_host(&mut *self.host.borrow_mut(), arguments);
        if bytes.capacity() <= BUFFER_BYTES_MAX {
            bytes.clear();
            ends.clear();
            self.request.replace((bytes, ends));
        }
        Ok(Ok(result))
    }

    fn error_reply(&self, call: &Call<'_>) -> Outcome<Value> {
        let (Value::String(text), 1) = (call.value(1), call.count()) else {
            return self.error(call, b"ERR wrong number or type of arguments");
        };
        let text = text.as_bytes();
        let text = trim_newlines(until_nul(text.strip_prefix(b"-").unwrap_or(&text)));
        // If the message has several words, the first is the error code.
        if text.contains(&b' ') { self.error(call, text) } else { self.error(call, &[b"ERR ", text].concat()) }
    }

    fn status_reply(&self, call: &Call<'_>) -> Outcome<Value> {
        if call.count() != 1 || !call.value(1).is_string() {
            return self.error(call, b"ERR wrong number or type of arguments");
        }
        tagged(call, &self.fields.ok, call.value(1).clone())
    }

    fn sha1_hex(&self, call: &Call<'_>) -> Outcome<Value> {
        if call.count() != 1 {
            return self.raise_error(call, "ERR wrong number of arguments");
        }
        let mut hasher = sha1_smol::Sha1::new();
        for piece in Text::of(call.value(1)).as_deref().unwrap_or_default().chunks(4096) {
            call.limits.spend(piece.len())?;
            hasher.update(piece);
        }
        call.string(hasher.digest().to_string().as_bytes())
    }

    fn log(&self, call: &Call<'_>) -> Outcome<Value> {
        if call.count() < 2 {
            return self.raise_error(call, "ERR redis.log() requires two arguments or more.");
        }
        let level = match first_integer(call)? {
            Some(level @ 0..=3) => level as u8,
            Some(_) => return self.raise_error(call, "ERR Invalid log level."),
            None => return self.raise_error(call, "ERR First argument must be a number (log level)."),
        };

        let mut line = Vec::new();
        for text in call.values.iter().skip(1).filter_map(Text::of) {
            call.limits.spend_values(1)?;
            call.limits.append(&mut line, &text)?;
            line.push(b' ');
        }

        line.pop();
        self.host.borrow_mut().log(level, &line);
        call.limits.check().map(|()| Value::Nil)
    }

    fn set_protocol(&self, call: &Call<'_>) -> Outcome<Value> {
        match (call.count(), first_integer(call)?) {
            (1, Some(version @ (2 | 3))) => call.context.is_resp3.set(version == 3),
            (1, _) => return self.raise_error(call, "ERR RESP version must be 2 or 3."),
            _ => return self.raise_error(call, "ERR redis.setresp() requires one argument."),
        }
        Ok(Value::Nil)
    }

    /// Validates the flags of `redis.set_repl` but ignores them, because every write is journaled and replicated.
    fn set_replication(&self, call: &Call<'_>) -> Outcome<Value> {
        match (call.count(), first_integer(call)?) {
            (1, None | Some(0..=3)) => Ok(Value::Nil),
            (1, _) => self
                .raise_error(call, "ERR Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE."),
            _ => self.raise_error(call, "ERR redis.set_repl() requires one argument."),
        }
    }

    fn error(&self, call: &Call<'_>, text: &[u8]) -> Outcome<Value> {
        tagged(call, &self.fields.err, call.string(text)?)
    }

    fn raise_error(&self, call: &Call<'_>, text: &str) -> Outcome<Value> {
        raise(self.error(call, text.as_bytes())?)
    }
}

fn first_integer(call: &Call<'_>) -> Outcome<Option<i64>> {
    Ok(call.to_number(call.value(1))?.map(number::truncate))
}
