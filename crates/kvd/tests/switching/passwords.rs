//! Tests `kvd token import --redis`.
