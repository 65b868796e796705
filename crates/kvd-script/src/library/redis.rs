//! The `redis` library: `redis.call` and `redis.pcall`, which pass commands to the host, and their helper functions.

use std::cell::RefCell;
use std::ops::Range;
use std::rc::Rc;

use mlua::Value;

use crate::context::Context;
use crate::convert::{self, Fields, push_tagged, tagged, trim_newlines};
use crate::fault::{Outcome, raise};
use crate::native::{Call, Library, Text, until_nul};
use crate::number;
use crate::run::{Failure, Halt, Host};
use crate::stack::{Argument, Exit, Stack};

/// The version that the server reports in INFO and HELLO.
const VERSION: &str = "7.4.0";
/// The version of Valkey that corresponds to it.
const VALKEY_VERSION: &str = "8.0.0";
const TEXTS: [(&str, &str); 3] =
    [("REDIS_VERSION", VERSION), ("VALKEY_VERSION", VALKEY_VERSION), ("SERVER_NAME", "kvd")];
const CONSTANTS: [(&str, i32); 11] = [
    ("REDIS_VERSION_NUM", 0x07_04_00),
    ("VALKEY_VERSION_NUM", 0x08_00_00),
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
        context: Rc::clone(library.context),
        numbers: RefCell::default(),
        reply: RefCell::default(),
    });
    let add = |name, body: fn(&Redis, &Call<'_>) -> Outcome<Value>| {
        let redis = Rc::clone(&redis);
        library.add(name, move |call| body(&redis, call))
    };
    let add_direct = |name, body: fn(&Redis, &Stack<'_>) -> Outcome<Exit>| {
        let redis = Rc::clone(&redis);
        library.add_direct(name, move |stack| body(&redis, stack))
    };

    add_direct("call", |redis, stack| redis.command(stack, Exit::Raise))?;
    add_direct("pcall", |redis, stack| redis.command(stack, Exit::Return))?;
    add_direct("acl_check_cmd", Redis::allows)?;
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
    TEXTS.into_iter().try_for_each(|(name, text)| library.table.raw_set(name, text))
}

/// The index of a numeric argument, and the range of its digits.
type NumberArgument = (usize, Range<usize>);

struct Redis {
    host: Rc<RefCell<dyn Host>>,
    fields: Rc<Fields>,
    context: Rc<Context>,
    /// The digits of a command's numeric arguments, and their positions. The buffers are reused across commands.
    numbers: RefCell<(Vec<u8>, Vec<NumberArgument>)>,
    reply: RefCell<Vec<u8>>,
}

impl Redis {
    /// Executes a command and pushes its reply. If that is an error table, the function ends with `on_error`.
    fn command(&self, stack: &Stack<'_>, on_error: Exit) -> Outcome<Exit> {
        let mut reply = self.reply.take();
        let is_resp3 = self.context.is_resp3.get();
        match self.call_host(stack, |host, arguments| host.call(arguments, is_resp3, &mut reply))? {
            Ok(Ok(())) => stack.limits.spend_command()?,
            Ok(Err(Halt)) => return Err(stack.limits.abort(Failure::Halted)),
            Err(error) => return push_error(stack, error).map(|()| on_error),
        }

        convert::push_reply(stack, &mut &reply[..])?;
        let exit = if reply.starts_with(b"-") { on_error } else { Exit::Return };
        if reply.capacity() <= BUFFER_BYTES_MAX {
            reply.clear();
            self.reply.replace(reply);
        }
        Ok(exit)
    }

    fn allows(&self, stack: &Stack<'_>) -> Outcome<Exit> {
        match self.call_host(stack, |host, arguments| host.allows(arguments))? {
            Ok(Ok(is_allowed)) => stack.push_boolean(is_allowed).map(|()| Exit::Return),
            Ok(Err(error)) => push_error(stack, &error).map(|()| Exit::Raise),
            Err(error) => push_error(stack, error).map(|()| Exit::Raise),
        }
    }

    /// Passes the call's arguments to the host as byte strings. The inner error is the message for invalid arguments.
    fn call_host<T>(
        &self,
        stack: &Stack<'_>,
        use_host: impl FnOnce(&mut dyn Host, &[&[u8]]) -> T,
    ) -> Outcome<Result<T, &'static str>> {
        if stack.count() == 0 {
            return Ok(Err("ERR Please specify at least one argument for this redis lib call"));
        }

        let mut inline = [&[][..]; INLINE_ARGUMENTS_MAX];
        let mut allocated = Vec::new();
        let arguments = inline.get_mut(..stack.count()).unwrap_or_else(|| {
            allocated.resize(stack.count(), &[][..]);
            &mut allocated
        });

        // Borrow the strings, and format the numbers.
        let (mut digits, mut numbers) = self.numbers.take();
        let mut string_bytes = 0;
        for (index, argument) in arguments.iter_mut().enumerate() {
            stack.limits.spend_values(1)?;
            match stack.argument(index + 1) {
                Argument::String(string) => {
                    // The host copies the arguments.
                    string_bytes += string.len();
                    stack.limits.allow_bytes(string_bytes + digits.len())?;
                    stack.limits.spend(1 + string.len() / 8)?;
                    *argument = string;
                }
                Argument::Number(number) => {
                    let start = digits.len();
                    number::write_argument(&mut digits, number);
                    numbers.push((index, start..digits.len()));
                }
                _ => return Ok(Err("ERR Lua redis lib command arguments must be strings or integers")),
            }
        }
        for (index, range) in numbers.drain(..) {
            arguments[index] = &digits[range];
        }

        let result = use_host(&mut *self.host.borrow_mut(), arguments);
        if digits.capacity() + numbers.capacity() * size_of::<NumberArgument>() <= BUFFER_BYTES_MAX {
            digits.clear();
            self.numbers.replace((digits, numbers));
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

fn push_error(stack: &Stack<'_>, text: &str) -> Outcome<()> {
    push_tagged(stack, "err", || stack.push_string(text.as_bytes()))
}

fn first_integer(call: &Call<'_>) -> Outcome<Option<i64>> {
    Ok(call.to_number(call.value(1))?.map(number::truncate))
}
