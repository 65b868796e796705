//! The Redis protocol end to end: the real server, asked over plain sockets. One behaviour per file.

mod deployments;
mod durable;
mod hostile;
mod large;
mod limits;
mod loading;
mod lua;
mod memory;
mod messages;
mod parity;
mod pipelines;
mod protocols;
mod scripts;
mod slow;
mod stopping;
mod tracking;
mod transactions;
mod walks;
