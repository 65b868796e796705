//! Commands.

use crate::Definition;

pub(crate) const COMMANDS: &[Definition] = &[];
