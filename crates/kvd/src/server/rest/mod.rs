//! REST on connections: `kvd-wire` knows what the bytes mean, `execute` what they do.
//!
//! | file | what it owns |
//! |---|---|
//! | `connection` | one connection: who reads what comes next |
//! | `gets` | GETs that ask for a value and nothing else, answered as they arrived together |
//! | `hand_on` | requests that another member of the cluster answers |
//! | `session` | every other request, as hyper hands it out |
//! | `about` | those of them that are about the server or its cluster |
//! | `routed` | those about keys, in a store with partitions |
//! | `socket` | what both read from and write to |

mod about;
mod connection;
mod gets;
mod hand_on;
pub(super) mod routed;
mod session;
mod socket;

pub(super) use connection::serve;
pub(super) use hand_on::Upstream;
pub(super) use session::Session;
