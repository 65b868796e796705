//! State shared by the Rust functions of one Lua state, and the propagation of their errors to scripts.
//!
//! mlua raises a Rust error as a userdata, but scripts expect strings and tables. A failing function therefore stores
//! the real error value in `thrown`, and all code that catches errors passes them through [`Context::caught`].

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use mlua::{Error, Function, IntoLuaMulti, Lua, LuaString, Table, Value};

use crate::fault::{Fault, Outcome, raise};
use crate::limits::Limits;
use crate::run::Host;

pub(crate) const READ_ONLY: &str = "Attempt to modify a readonly table";
/// The chunk name under which kvd's own Lua code appears in error messages.
pub(crate) const OWN_CHUNK: &str = "=kvd_sandbox";

/// The kind of a client's code.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Chunk {
    Script,
    Library,
}

impl Chunk {
    /// Returns the name under which such code appears in error messages.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Chunk::Script => "user_script",
            Chunk::Library => "user_function",
        }
    }
}

pub(crate) struct Context {
    pub(crate) limits: Limits,
    /// The kind of the code that is being compiled or run.
    pub(crate) chunk: Cell<Chunk>,
    /// The sequence number of the current run. Libraries use it to detect settings left over from an earlier run.
    pub(crate) run_number: Cell<u64>,
    /// Whether this run has changed a setting of a private `cjson` instance from an earlier run.
    pub(crate) has_changed_kept_settings: Cell<bool>,
    /// Whether the script has selected RESP3 with `redis.setresp` in this run.
    pub(crate) is_resp3: Cell<bool>,
    /// The state of `math.random`.
    pub(crate) random: Cell<u64>,
    /// Maps each read-only proxy to the table behind it.
    pub(crate) proxies: Table,
    /// Lua's original `pcall`, saved before the sandbox replaces it.
    pcall: Function,
    /// The error value that a Rust function has raised and that has not been caught yet.
    thrown: Cell<Value>,
}

impl Context {
    pub(crate) fn new(lua: &Lua, host: Rc<RefCell<dyn Host>>) -> mlua::Result<Context> {
        Ok(Context {
            limits: Limits::new(lua, host)?,
            chunk: Cell::new(Chunk::Script),
            run_number: Cell::new(0),
            has_changed_kept_settings: Cell::new(false),
            is_resp3: Cell::new(false),
            random: Cell::new(0),
            proxies: lua.create_table()?,
            pcall: lua.globals().raw_get("pcall")?,
            thrown: Cell::new(Value::Nil),
        })
    }

    pub(crate) fn string(&self, lua: &Lua, bytes: &[u8]) -> Outcome<Value> {
        self.limits.spend(bytes.len())?;
        self.limits.collect_if_needed(lua, bytes.len())?;
        self.limits.allocate(lua, bytes.len(), || lua.create_string(bytes)).map(Value::String)
    }

    /// Calls a Lua function and returns its first result. Unlike `Function::call`, this does not convert error values
    /// to strings.
    pub(crate) fn invoke(&self, lua: &Lua, function: &Function, arguments: impl IntoLuaMulti) -> Outcome<Value> {
        let (is_ok, value): (bool, Value) = self.pcall.call((function, arguments))?;
        // The instruction hook does not run inside C functions, so check the limits here.
        self.limits.on_hook(lua)?;
        if is_ok { Ok(value) } else { raise(self.caught(lua, value)?) }
    }

    /// Converts the fault of the Rust function at `level` of the call stack into the error to return to mlua.
    #[cold]
    pub(crate) fn throw(&self, lua: &Lua, fault: Fault, level: usize) -> Error {
        let with_location = |message: String| {
            let chunk = self.chunk.get().name();
            let location = script_line(lua, level + 1).map(|line| format!("{chunk}:{line}: ")).unwrap_or_default();
            lua.create_string(location + &message).map(Value::String)
        };

        let value = match fault {
            Fault::Message(message) => with_location(message),
            Fault::Argument(number, message) => with_location(argument_message(lua, level, number, &message)),
            Fault::Value(value) => Ok(*value),
            Fault::Lua(error) => Err(*error),
            Fault::Aborted => Ok(Value::Nil),
        };

        match value {
            Ok(value) => {
                self.thrown.set(value);
                Error::external("the script has raised an error")
            }
            Err(error) => error,
        }
    }

    /// Converts a caught error into the value that the script sees. Fails if the error must abort the run.
    pub(crate) fn caught(&self, lua: &Lua, error: Value) -> Outcome<Value> {
        let thrown = self.thrown.take();
        self.limits.check()?;

        match error {
            Value::Error(error) => match cause(&error) {
                Error::ExternalError(_) => Ok(thrown),
                Error::MemoryError(_) => Err(self.limits.abort_for_allocation()),
                Error::StackError => Err(self.limits.abort_for_stack(lua)),
                Error::RuntimeError(text) => self.string(lua, text.lines().next().unwrap_or_default().as_bytes()),
                other => self.string(lua, other.to_string().as_bytes()),
            },
            // This message is the only sign of an allocation failure that Lua's `pcall` gives.
            Value::String(text) if text == "not enough memory" => Err(self.limits.abort_for_allocation()),
            Value::String(text) => self.without_sandbox_location(lua, text),
            other => Ok(other),
        }
    }

    fn without_sandbox_location(&self, lua: &Lua, text: LuaString) -> Outcome<Value> {
        let bytes = text.as_bytes();
        match memchr::memchr(b' ', &bytes) {
            Some(space) if bytes.starts_with(&OWN_CHUNK.as_bytes()[1..]) => self.string(lua, &bytes[space + 1..]),
            _ => Ok(Value::String(text)),
        }
    }
}

pub(crate) fn cause(error: &Error) -> &Error {
    match error {
        Error::CallbackError { cause: inner, .. } | Error::BadArgument { cause: inner, .. } => cause(inner),
        other => other,
    }
}

/// Returns the current line of the function at `level` of the call stack, if that function is part of the user's
/// script.
pub(crate) fn script_line(lua: &Lua, level: usize) -> Option<usize> {
    lua.inspect_stack(level, |frame| {
        let line = frame.current_line()?;
        (frame.source().source.as_deref() != Some(OWN_CHUNK)).then_some(line)
    })?
}

fn argument_message(lua: &Lua, level: usize, number: usize, message: &str) -> String {
    let called = lua.inspect_stack(level, |frame| {
        let names = frame.names();
        Some((names.name?.into_owned(), names.name_what == Some("method")))
    });
    let (name, is_method) = called.flatten().unwrap_or_else(|| ("?".to_owned(), false));

    match number.saturating_sub(usize::from(is_method)) {
        0 if is_method => format!("calling '{name}' on bad self ({message})"),
        number => format!("bad argument #{number} to '{name}' ({message})"),
    }
}
