//! Checks the atomicity of cross-partition sets and deletes. One client sets a group of keys to the same value, another
//! deletes the group, and a reader must always find all keys equal.

use kvd_client::{Delete, Key};

use super::session::{PAUSE, Session};
use crate::clients::RoundContext;

const PREFIX: &str = "g/";

fn keys(context: &RoundContext) -> Vec<String> {
    super::keys(context, PREFIX, context.active.len() + 1)
}

/// Sets the keys until the run is over.
pub(super) fn set(context: &RoundContext, id: u32) {
    let keys = keys(context);
    Session::repeat(context, id, 3 * PAUSE, |session, turn| session.set_many(&keys, &turn.to_string()).map(|_| true));
}

/// Deletes the keys until the run is over. With `by_prefix`, two of every three deletes use the prefix instead of the
/// key names.
pub(super) fn delete(context: &RoundContext, id: u32, by_prefix: bool) {
    let keys = keys(context);
    Session::repeat(context, id, 6 * PAUSE, |session, turn| {
        if by_prefix && turn % 3 != 0 {
            session.rest.delete_prefix(format!("{}{PREFIX}", context.prefix))?;
        } else {
            let deletes = keys.iter().map(|key| Delete::new(Key::new(key.as_bytes()).expect("it is short")));
            session.rest.delete_many(deletes.collect(), false)?;
        }
        Ok(true)
    });
}

/// Reads the keys until the run is over.
pub(super) fn read(context: &RoundContext, id: u32) -> Result<(), String> {
    let keys = keys(context);
    let mut checked = Ok(());
    Session::repeat(context, id, PAUSE, |session, _| {
        checked = checked.clone().and(are_alike(session.get_many(&keys)?));
        Ok(true)
    });
    checked
}

/// Checks that all keys are equal after the faults are repaired.
pub(super) fn check(context: &RoundContext) -> Result<(), String> {
    are_alike(Session::retry(context, "read the group", |session| session.get_many(&keys(context)))?)
}

fn are_alike((request, values): (&str, Vec<Option<String>>)) -> Result<(), String> {
    if values.iter().all(|value| *value == values[0]) {
        Ok(())
    } else {
        Err(format!("{request} found {values:?} in keys that are set and deleted together"))
    }
}
