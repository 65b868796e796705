//! The errors of Rust functions that scripts call.

use mlua::Value;

pub(crate) type Outcome<T> = Result<T, Fault>;

pub(crate) enum Fault {
    /// A message that gets the caller's line in front.
    Message(String),
    /// What is wrong with an argument. The first argument has the number 1.
    Argument(usize, String),
    /// A value that is raised as it is.
    Value(Box<Value>),
    /// A failure inside mlua, mostly for lack of memory.
    Lua(Box<mlua::Error>),
    /// The run is over. `Limits` has the reason.
    Breach,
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
