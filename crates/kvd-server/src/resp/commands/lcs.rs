//! LCS, which only needs the values of its keys, so that any cluster member can serve it.

use kvd_redis::lcs::{self, Lcs};
use kvd_resp::error::refusal;
use kvd_store::{Account, StoreError, blocking, claims};
use kvd_types::{Command, Key, Reply};

use crate::resp::execute::{self, Runnable};
use crate::resp::session::Session;

/// A comparison up to this [size](lcs::table_bytes) takes less than a millisecond. A larger one runs on a blocking thread.
const BRIEF_TABLE_BYTES_MAX: usize = 1 << 20;

/// Executes a read, and begins its response. Writes an error and returns `None` if the read fails.
async fn read(session: &mut Session<'_>, command: Command<'_>) -> Option<Reply> {
    let (result, position, _) = execute::execute(session, Runnable::Brief(command), &|_| true).await?;
    session.begin_response(position);
    result.inspect_err(|error| session.output.error(&refusal(error))).ok()
}

/// Executes LCS. Its cost is the product of the two value lengths.
pub(crate) async fn compare(session: &mut Session<'_>, keys: [Key<'_>; 2], options: Lcs) {
    session.record_activity();
    let Some(Reply::MultiGot { entries, .. }) =
        read(session, Command::MultiGet { keys: keys.into(), require_all: false }).await
    else {
        return;
    };
    let [first, second] = match lcs::strings(entries) {
        Ok(strings) => strings,
        Err(error) => return session.output.error(error),
    };

    let Some(bytes) = lcs::table_bytes(&first, &second).filter(|bytes| *bytes <= session.server.request_bytes_max())
    else {
        return session.output.error(lcs::TOO_LARGE);
    };
    if bytes <= BRIEF_TABLE_BYTES_MAX {
        return options.write_reply(&mut session.output, &lcs::compare(&first, &second));
    }

    // The values can be copies, and the claims of their read end before the comparison waits for its memory.
    let mut charge = session.account().map(Account::charge_for_data);
    if let Some(charge) = &mut charge {
        charge.set(first.len() + second.len());
    }

    let strings = &[first, second];
    let comparing = async |_: &mut Session<'_>| {
        if !claims::claim_working(bytes) {
            return Err(StoreError::NoResponseMemory);
        }
        // The thread keeps the claims until the computation ends, even if the client disconnects.
        let [first, second] = strings.clone();
        blocking::run_metered(move |_| lcs::compare(&first, &second)).await
    };
    match session.bounded(comparing).await.map_err(StoreError::from).flatten() {
        Ok(common) => options.write_reply(&mut session.output, &common),
        // The sender of a forwarded batch waits for memory and then sends the request again.
        Err(_) if claims::is_refused() => {}
        Err(error) => session.output.error(&session.error(error)),
    }
}
