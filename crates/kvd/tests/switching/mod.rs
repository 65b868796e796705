//! Tests of the features that let Redis clients switch to kvd. `make test-switching` runs those that need Redis or Valkey.

mod migrate;
mod passwords;
mod sentinel;
