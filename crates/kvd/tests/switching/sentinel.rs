//! Tests Sentinel discovery.
