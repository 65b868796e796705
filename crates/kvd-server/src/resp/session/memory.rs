//! The charges of a session on its client's account.

use std::sync::Arc;

use kvd_store::{Account, Charge, Claims, NoRoom};

/// The charges of one session.
pub(crate) struct Memory {
    /// The charge for the input, the output, the queue of MULTI and the watched keys.
    pub(crate) buffers: Charge,
    /// The charge for the large arguments of the running requests, which the store may share.
    pub(crate) values: Charge,
    /// The claims of the latest request, until its reply has been charged as output.
    pub(crate) claims: Option<Arc<Claims>>,
    /// The memory that the input uses or has reserved.
    pub(crate) input_bytes: usize,
    /// Set if the transaction state must not grow any further.
    pub(crate) no_room: Option<NoRoom>,
}

impl Memory {
    pub(super) fn new(account: &Arc<Account>) -> Memory {
        Memory {
            buffers: account.charge(),
            values: account.charge_for_data(),
            claims: None,
            input_bytes: 0,
            no_room: None,
        }
    }
}
