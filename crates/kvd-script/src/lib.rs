//! Lua scripts as Redis runs them, in a sandbox.
