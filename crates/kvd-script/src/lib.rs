//! Lua scripts as Redis runs them, in a sandbox with limits on time and memory. The crate knows no store and no
//! command: a [`Host`] runs the commands of a script.
//!
//! | module | owns |
//! |---|---|
//! | `script`, `run` | what the caller hands in and gets back |
//! | `interpreter` | one Lua state, its compiled scripts, and the steps of a run |
//! | `sandbox` | which globals a script sees, and that it can't change them |
//! | `library` | the functions that Redis adds to Lua, and those of Lua that need a bound |
//! | `convert` | RESP to Lua values and back |
//! | `native`, `context`, `fault` | how a Rust function takes arguments and raises errors |
//! | `limits` | time, memory and stack |

mod context;
mod convert;
mod fault;
mod interpreter;
mod library;
mod limits;
mod native;
mod number;
mod run;
mod sandbox;
mod script;

pub use interpreter::Interpreter;
pub use run::{Failure, Halt, Host, Run};
pub use script::{Digest, Script};
