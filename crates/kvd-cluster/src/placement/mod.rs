//! Moves the replicas of partitions towards the desired placement, which `protocol::layout` computes.
//!
//! | Module | Contents |
//! |---|---|
//! | `moves` | The next step of a node or a partition's leader |
//! | `zones` | The zones of the members |
//! | `addresses` | The addresses at which clients reach the members |

pub(crate) mod addresses;
pub(crate) mod moves;
pub(crate) mod zones;
