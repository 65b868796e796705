//! Tests the client against a scripted server: the requests that it sends, and how it handles missing, broken or
//! non-kvd responses.

mod failures;
mod members;
mod nested;
mod requests;
mod server_version;
mod streams;
mod support;
mod transactions;
mod watches;
