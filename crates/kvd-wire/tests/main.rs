//! Tests of the REST and RESP codecs.

mod resp;
mod rest;
