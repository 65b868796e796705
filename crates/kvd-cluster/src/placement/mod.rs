//! Moves the replicas of partitions towards the desired placement, which `protocol::layout` computes.
//!
//! | Module | Contents |
//! |---|---|
//! | `moves` | The next step of a node or a partition's leader |
//! | `locations` | The zones and client addresses of the members |

pub(crate) mod locations;
pub(crate) mod moves;
