//! Tests `kvcli mirror` with a Redis or Valkey source.
