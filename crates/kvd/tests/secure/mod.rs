//! Who may do what, and who may read along: tokens, TLS and certificates, on the real programs.

mod certificates;
mod databases;
mod fence;
mod guarded;
mod messages;
mod saved_files;
mod strangers;
mod tls;
mod token_files;
mod tokens;
