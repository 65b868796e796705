//! The lines that hold a collection in an export. The first line of a key replaces its value, and later lines add to it.

use std::collections::VecDeque;

use bytes::Bytes;
use kvd_types::collections::Damaged;
use kvd_types::collections::stream::{self, Consumer, Group, Header, Id, Pending};
use kvd_types::{Collection, Condition, Error, Key, Kind, Ttl};

use super::Member;
use super::page::{self, PAGE_BYTES};

/// The maximum number of members and stream records that an export writes in one line.
const LINE_PARTS: usize = 1_000;

/// One line of a collection.
#[derive(Clone, Debug, PartialEq)]
pub struct Line {
    pub key: Key<'static>,
    pub kind: Kind,
    /// The number of earlier lines of this key.
    pub part: u64,
    /// Whether another line of this key follows.
    pub has_more: bool,
    pub ttl: Ttl,
    pub condition: Condition,
    pub members: Vec<Member>,
    /// The records that are applied after the members.
    pub state: Vec<StreamState>,
}

/// A record of a stream other than an entry. A group precedes its consumers, which precede their pending entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamState {
    Header(Header),
    Group { group: Bytes, state: Group },
    Consumer { group: Bytes, consumer: Bytes, state: Consumer },
    Pending { group: Bytes, consumer: Bytes, id: Id, delivered_at_ms: u64, delivery_count: u64 },
}

#[derive(Clone, Debug, PartialEq)]
pub enum LinePart {
    Member(Member),
    State(StreamState),
}

/// Divides the parts of a collection into lines of bounded size.
#[derive(Debug)]
pub struct LineBuilder {
    line: Line,
    bytes: usize,
}

impl LineBuilder {
    pub fn new(key: Key<'static>, kind: Kind, ttl: Ttl) -> LineBuilder {
        let line = Line {
            key,
            kind,
            part: 0,
            has_more: false,
            ttl,
            condition: Condition::default(),
            members: Vec::new(),
            state: Vec::new(),
        };
        LineBuilder { line, bytes: 0 }
    }

    /// Adds a part. If the part starts a new line, returns the previous line.
    pub fn push(&mut self, part: LinePart) -> Option<Line> {
        let line = &mut self.line;
        let is_full = line.members.len() + line.state.len() >= LINE_PARTS || self.bytes >= PAGE_BYTES;
        let full = is_full.then(|| {
            let members = std::mem::take(&mut line.members);
            let state = std::mem::take(&mut line.state);
            let full = Line { members, state, has_more: true, ..line.clone() };
            line.part += 1;
            self.bytes = 0;
            full
        });

        match part {
            LinePart::Member(member) => {
                self.bytes += member.bytes();
                line.members.push(member);
            }
            LinePart::State(record) => line.state.push(record),
        }
        full
    }

    /// Returns the last line, or `None` if no part was added.
    pub fn finish(self) -> Option<Line> {
        Some(self.line).filter(|line| !line.members.is_empty() || !line.state.is_empty())
    }
}

/// An iterator over the lines of one version of a collection.
#[derive(Debug)]
pub struct Lines {
    collection: Collection,
    now_ms: u64,
    /// `None` after the last line.
    builder: Option<LineBuilder>,
    /// The parts that were read and are not in a line yet.
    parts: VecDeque<LinePart>,
    /// The reads that remain, with the next one last.
    steps: Vec<Step>,
}

#[derive(Debug)]
enum Step {
    Members { rank: usize },
    Groups,
    Consumers { group: Bytes, skipped: usize },
    Pending { group: Bytes, first: Id },
}

impl Lines {
    /// Starts reading a collection. Fields that have expired by `now_ms` are omitted.
    pub fn new(key: Key<'static>, collection: Collection, ttl: Ttl, now_ms: u64) -> Lines {
        let kind = collection.kind();
        let steps =
            (kind == Kind::Stream).then_some(Step::Groups).into_iter().chain([Step::Members { rank: 0 }]).collect();
        Lines { collection, now_ms, builder: Some(LineBuilder::new(key, kind, ttl)), parts: VecDeque::new(), steps }
    }

    fn read(&mut self, step: Step) -> Result<(), Damaged> {
        let contents = &self.collection;
        let parts = &mut self.parts;
        let steps = &mut self.steps;

        match step {
            Step::Members { rank } => {
                let ranks = rank..contents.len().min(rank + LINE_PARTS);
                let (members, rank) = page::read(contents, ranks, self.now_ms, PAGE_BYTES)?;
                parts.extend(members.into_iter().map(LinePart::Member));
                steps.extend((rank < contents.len()).then_some(Step::Members { rank }));
            }
            Step::Groups => {
                parts.push_back(LinePart::State(StreamState::Header(stream::header(contents)?)));
                for found in stream::groups(contents) {
                    let (group, state) = found.map(|(name, state)| (Bytes::from(name), state))?;
                    steps.push(Step::Pending { group: group.clone(), first: Id::MIN });
                    steps.push(Step::Consumers { group: group.clone(), skipped: 0 });
                    parts.push_back(LinePart::State(StreamState::Group { group, state }));
                }
            }
            Step::Consumers { group, skipped } => {
                for found in stream::consumers(contents, &group).skip(skipped).take(LINE_PARTS) {
                    let (consumer, state) = found.map(|(name, state)| (Bytes::from(name), state))?;
                    parts.push_back(LinePart::State(StreamState::Consumer { group: group.clone(), consumer, state }));
                }
                steps.extend(
                    (parts.len() == LINE_PARTS).then_some(Step::Consumers { group, skipped: skipped + LINE_PARTS }),
                );
            }
            Step::Pending { group, first } => {
                let mut next = None;
                for found in stream::pending_entries(contents, &group, None, first, Id::MAX).take(LINE_PARTS) {
                    let Pending { id, consumer, delivered_at_ms, delivery_count } = found?;
                    let group = group.clone();
                    let consumer = Bytes::copy_from_slice(consumer);
                    parts.push_back(LinePart::State(StreamState::Pending {
                        group,
                        consumer,
                        id,
                        delivered_at_ms,
                        delivery_count,
                    }));
                    next = id.next();
                }
                steps.extend(next.map(|first| Step::Pending { group, first }));
            }
        }
        Ok(())
    }
}

impl Iterator for Lines {
    type Item = Result<Line, Error>;

    fn next(&mut self) -> Option<Result<Line, Error>> {
        loop {
            while let Some(part) = self.parts.pop_front() {
                if let Some(line) = self.builder.as_mut()?.push(part) {
                    return Some(Ok(line));
                }
            }

            let Some(step) = self.steps.pop() else { return self.builder.take()?.finish().map(Ok) };
            if let Err(damaged) = self.read(step) {
                return Some(Err(damaged.into()));
            }
        }
    }
}
