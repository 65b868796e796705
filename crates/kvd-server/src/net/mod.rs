//! Sockets: listening, TLS, timeouts, batching and writing. Nothing here knows the store or the meaning of a request.

pub(crate) mod certificate;
pub(crate) mod closings;
pub(crate) mod connection_info;
pub(crate) mod holders;
pub(crate) mod inquiries;
pub(crate) mod listener;
pub(crate) mod liveness;
pub(crate) mod socket_path;
pub(crate) mod stopping;
pub(crate) mod stream;
pub(crate) mod timeouts;
pub(crate) mod tls;
pub(crate) mod transport;
pub(crate) mod unix_socket;
pub(crate) mod write_output;
