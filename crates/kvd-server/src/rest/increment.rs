//! Connects REST's increment of a member to the functions of the Redis commands.

use kvd_redis::CommandSpec;
use kvd_types::{Call, Error};

/// Increments a hash's field or a score.
pub(super) fn increment_member(call: &mut Call) -> Result<(), Error> {
    kvd_rest::member_writes::increment(call, |name| {
        let function = kvd_redis::lookup(name.as_bytes(), None).and_then(CommandSpec::function);
        function.expect("the commands that increment members are operations")
    })
}
