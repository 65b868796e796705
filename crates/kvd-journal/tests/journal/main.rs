//! Tests the journal's guarantees on a disk that loses power, fails and fills up. Acknowledged writes survive, rejected
//! writes do not appear, recovery leaves no gaps, no revision is assigned twice, and damage never produces wrong data.

mod collections;
mod crash;
mod damage;
mod deltas;
mod failures;
mod formats;
mod full_disk;
mod history;
mod injected_bugs;
mod journal_space;
mod real;
mod replicated;
mod retention;
mod rot;
mod roundtrip;
mod run;
mod salvage;
mod shared;
mod snapshots;
mod support;
