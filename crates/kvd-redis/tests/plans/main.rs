//! Tests the translation of requests into plans, and of results into replies, without a store.

mod commands;
mod docs;
mod manual;
mod replies;
mod support;
