//! Who may do what, and who may read along: tokens, TLS and certificates, on the real programs.

mod databases;
mod fence;
mod guarded;
mod messages;
mod strangers;
mod tls;
mod tokens;
