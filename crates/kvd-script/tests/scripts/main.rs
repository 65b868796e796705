//! Tests that scripts behave as in Redis, and that a script cannot hang or crash the server or affect the next script.

mod answers;
mod functions;
mod fuzz;
mod limits;
mod pool;
mod rig;
mod sandbox;
mod stack;
