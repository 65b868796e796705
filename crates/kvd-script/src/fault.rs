//! The errors of Rust functions that scripts call.

use mlua::Value;

pub(crate) type Outcome<T> = Result<T, Fault>;

pub(crate) enum Fault {
    /// A message that is prefixed with the caller's line number.
    Message(String),
    /// An invalid argument: its position, starting at 1, and the reason.
    Argument(usize, String),
    /// A Lua value that is raised unchanged.
    Value(Box<Value>),
    /// An mlua error, usually an allocation failure.
    Lua(Box<mlua::Error>),
    /// The run has been aborted. `Limits` records the reason.
    Aborted,
}

impl From<mlua::Error> for Fault {
    fn from(error: mlua::Error) -> Fault {
        Fault::Lua(Box::new(error))
    }
}

pub(crate) fn fail<T>(message: impl Into<String>) -> Outcome<T> {
    Err(Fault::Message(message.into()))
}

pub(crate) fn bad_argument<T>(number: usize, message: impl Into<String>) -> Outcome<T> {
    Err(Fault::Argument(number, message.into()))
}

pub(crate) fn raise<T>(value: Value) -> Outcome<T> {
    Err(Fault::Value(Box::new(value)))
}
