//! Runs Redis-compatible Lua scripts in a sandbox with time and memory limits. This crate is independent of the store:
//! a [`Host`] executes the commands that a script issues.
//!
//! | Module | Purpose |
//! |---|---|
//! | `script`, `run` | input and result types |
//! | `interpreter` | finding a Lua state for each run |
//! | `pool` | keeping the idle states of all threads within one limit |
//! | `disposal` | freeing large states in the background |
//! | `state` | compiling and running scripts in a Lua state |
//! | `function` | loading function libraries |
//! | `variables` | detecting changes to the variables of a library |
//! | `sandbox` | the read-only globals visible to scripts |
//! | `library` | the libraries that Redis adds, and interruptible replacements for Lua's functions |
//! | `convert` | conversion between RESP and Lua values |
//! | `native`, `context`, `fault` | argument and error handling for Rust functions |
//! | `stack` | direct access to Lua's stack, with `unsafe` code |
//! | `limits`, `hook` | time, memory and stack limits |

mod context;
mod convert;
mod disposal;
mod fault;
mod function;
mod hook;
mod interpreter;
mod library;
mod limits;
mod native;
mod number;
mod pool;
mod run;
mod sandbox;
mod script;
mod stack;
mod state;
mod variables;

pub use function::{Callee, Registration, library_name};
pub use interpreter::Interpreter;
pub use pool::Pool;
pub use run::{Failure, Halt, Host, Run};
pub use script::{Digest, Script};
