//! A script must get the answers that Redis gives. It must not hang or crash the server, or affect the next script.

mod answers;
mod fuzz;
mod limits;
mod rig;
mod sandbox;
