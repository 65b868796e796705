//! The name of a backup.

use std::fmt;
use std::str::FromStr;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

/// A backup's start time in UTC and a random suffix, such as `20261226T091400.250Z-3fa9c1d2`. IDs sort by time.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct Id(String);

/// The form of an ID, in which `9` is a decimal digit and `f` a hexadecimal one.
const FORM: &[u8] = b"99999999T999999.999Z-ffffffff";

/// The difference between two machines' clocks that is considered normal.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(5 * 60);

/// The age at which an incomplete backup can no longer be running.
pub(crate) const UNFINISHED_AGE_MAX: Duration = Duration::from_secs(48 * 60 * 60);

impl Id {
    pub(crate) fn new(time: SystemTime) -> Id {
        let time = humantime::format_rfc3339_millis(time).to_string().replace(['-', ':'], "");
        Id(format!("{time}-{:08x}", fastrand::u32(..)))
    }

    /// Returns the start time, by the clock of the machine that wrote the backup.
    pub fn time(&self) -> SystemTime {
        time_of(&self.0).expect("an ID was validated when it was parsed")
    }

    /// Returns whether the start time is so far ahead of `now` that one of the clocks is wrong.
    pub fn is_in_future(&self, now: SystemTime) -> bool {
        self.time() > now + CLOCK_SKEW_MAX
    }
}

fn time_of(id: &str) -> Option<SystemTime> {
    let matches = |(found, expected): (u8, &u8)| match expected {
        b'9' => found.is_ascii_digit(),
        b'f' => matches!(found, b'0'..=b'9' | b'a'..=b'f'),
        _ => found == *expected,
    };
    if id.len() != FORM.len() || !id.bytes().zip(FORM).all(matches) {
        return None;
    }
    humantime::parse_rfc3339(&format!("{}-{}-{}:{}:{}", &id[..4], &id[4..6], &id[6..11], &id[11..13], &id[13..20])).ok()
}

impl TryFrom<String> for Id {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Id, Self::Error> {
        time_of(&text).map(|_| Id(text)).ok_or("expected the ID of a backup, as `kvcli backup list` prints it")
    }
}

impl FromStr for Id {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Id, Self::Err> {
        text.to_owned().try_into()
    }
}

impl fmt::Display for Id {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn id_keeps_its_time_and_sorts_by_it(ms in 0..4_000_000_000_000_u64, later in 1..1_000_000_u64) {
            let [time, next] = [ms, ms + later].map(|ms| UNIX_EPOCH + Duration::from_millis(ms));
            let id: Id = Id::new(time).to_string().parse().unwrap();
            prop_assert_eq!(id.time(), time);
            prop_assert!(id < Id::new(next));
        }

        #[test]
        fn accepted_text_is_a_plain_file_name(text in "[0-9]{8}T[0-9]{6}[./é][0-9]{3}Z-[0-9a-g/]{7,8}|.*") {
            if let Ok(id) = text.parse::<Id>() {
                prop_assert!(id.time() >= UNIX_EPOCH && !text.contains('/'));
            }
        }
    }
}
