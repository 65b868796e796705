//! Checks the atomicity of cross-partition sets and deletes. One client sets a group of keys to the same value, another
//! deletes the group, and a reader must always find all keys equal.

use kvd_client::{Delete, Key};

use super::session::{PAUSE, Session};
use crate::clients::RoundContext;

const PREFIX: &str = "g/";

fn keys(ground: &RoundContext) -> Vec<String> {
    super::keys(ground, PREFIX, ground.active.len() + 1)
}

/// Sets the keys until the run is over.
pub(super) fn set(ground: &RoundContext, id: u32) {
    let keys = keys(ground);
    Session::repeat(ground, id, 3 * PAUSE, |session, turn| session.set_many(&keys, &turn.to_string()).map(|_| true));
}

/// Deletes the keys until the run is over. With `by_prefix`, two of every three deletes use the prefix instead of the
/// key names.
pub(super) fn delete(ground: &RoundContext, id: u32, by_prefix: bool) {
    let keys = keys(ground);
    Session::repeat(ground, id, 6 * PAUSE, |session, turn| {
        if by_prefix && turn % 3 != 0 {
            session.rest.delete_prefix(format!("{}{PREFIX}", ground.prefix))?;
        } else {
            let deletes = keys.iter().map(|key| Delete::new(Key::new(key.as_bytes()).expect("it is short")));
            session.rest.delete_many(deletes.collect(), false)?;
        }
        Ok(true)
    });
}

/// Reads the keys until the run is over.
pub(super) fn read(ground: &RoundContext, id: u32) -> Result<(), String> {
    let (keys, mut checked) = (keys(ground), Ok(()));
    Session::repeat(ground, id, PAUSE, |session, _| {
        checked = checked.clone().and(are_alike(session.get_many(&keys)?));
        Ok(true)
    });
    checked
}

/// Checks that all keys are equal after the faults are repaired.
pub(super) fn check(ground: &RoundContext) -> Result<(), String> {
    are_alike(Session::retry(ground, "read the group", |session| session.get_many(&keys(ground)))?)
}

fn are_alike((request, values): (&str, Vec<Option<String>>)) -> Result<(), String> {
    match values.iter().all(|value| *value == values[0]) {
        true => Ok(()),
        false => Err(format!("{request} found {values:?} in keys that are set and deleted together")),
    }
}
