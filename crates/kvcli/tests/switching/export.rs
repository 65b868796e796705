//! Tests `kvcli export --format resp`.
