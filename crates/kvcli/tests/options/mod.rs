//! Tests that every option is applied, refused or reported. `matrix` covers all commands, and `effects` the stored data.

mod effects;
mod matrix;
