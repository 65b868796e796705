//! The keys of one prefix lie in all partitions. One client gives them all one value, while another one deletes them all. A
//! reader must find the same in each.

use kvd_client::{Delete, Key};

use super::session::{PAUSE, Session};
use crate::clients::Ground;

const PREFIX: &str = "g/";

fn keys(ground: &Ground) -> Vec<String> {
    super::keys(ground, PREFIX, ground.active.len() + 1)
}

/// Sets the keys until the run is over.
pub(super) fn set(ground: &Ground, id: u32) {
    let keys = keys(ground);
    Session::repeat(ground, id, 3 * PAUSE, |session, turn| session.set_many(&keys, &turn.to_string()).map(|_| true));
}

/// Deletes the keys until the run is over: by their prefix if that is allowed, and every third time by their names.
pub(super) fn delete(ground: &Ground, id: u32, by_prefix: bool) {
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
pub(super) fn read(ground: &Ground, id: u32) -> Result<(), String> {
    let (keys, mut checked) = (keys(ground), Ok(()));
    Session::repeat(ground, id, PAUSE, |session, _| {
        checked = checked.clone().and(are_alike(session.get_many(&keys)?));
        Ok(true)
    });
    checked
}

/// Whether the keys are alike when all is mended.
pub(super) fn check(ground: &Ground) -> Result<(), String> {
    are_alike(Session::insist(ground, "read the group", |session| session.get_many(&keys(ground)))?)
}

fn are_alike((request, values): (&str, Vec<Option<String>>)) -> Result<(), String> {
    match values.iter().all(|value| *value == values[0]) {
        true => Ok(()),
        false => Err(format!("{request} found {values:?} in keys that are set and deleted together")),
    }
}
