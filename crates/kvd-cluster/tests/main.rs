//! Tests of Raft groups in one process, and models of their protocols.

mod forwarding;
mod members;
mod moves;
mod replacement;
