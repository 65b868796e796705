//! Tests of moving data between kvd and Redis or Valkey. `make test-switching` runs those that need the servers.

mod export;
pub(crate) mod mirror;
