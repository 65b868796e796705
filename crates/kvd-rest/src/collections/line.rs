//! The lines that hold a collection in an export. The first line of a key replaces its value, and later lines add to it.

use std::collections::VecDeque;
use std::ops::Range;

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

impl Line {
    /// Returns the total length of the line's names and values.
    pub(crate) fn bytes(&self) -> usize {
        let member_bytes: usize = self.members.iter().map(Member::bytes).sum();
        let state_bytes: usize = self.state.iter().map(StreamState::bytes).sum();
        self.key.len() + member_bytes + state_bytes
    }
}

impl StreamState {
    /// Returns the total length of the record's names.
    fn bytes(&self) -> usize {
        match self {
            StreamState::Header(_) => 0,
            StreamState::Group { group, .. } => group.len(),
            StreamState::Consumer { group, consumer, .. } | StreamState::Pending { group, consumer, .. } => {
                group.len() + consumer.len()
            }
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub enum LinePart {
    Member(Member),
    State(StreamState),
}

impl LinePart {
    fn bytes(&self) -> usize {
        match self {
            LinePart::Member(member) => member.bytes(),
            LinePart::State(record) => record.bytes(),
        }
    }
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
        let full = self.take_if_full();
        self.bytes += part.bytes();
        match part {
            LinePart::Member(member) => self.line.members.push(member),
            LinePart::State(record) => self.line.state.push(record),
        }
        full
    }

    /// Returns the current line if it is full. Another part must follow.
    fn take_if_full(&mut self) -> Option<Line> {
        let line = &mut self.line;
        let is_full = line.members.len() + line.state.len() >= LINE_PARTS || self.bytes >= PAGE_BYTES;
        is_full.then(|| {
            let members = std::mem::take(&mut line.members);
            let state = std::mem::take(&mut line.state);
            let full = Line { members, state, has_more: true, ..line.clone() };
            line.part += 1;
            self.bytes = 0;
            full
        })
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
    /// The next line, once it is complete.
    complete: Option<Line>,
    /// The parts that were read and are not in a line yet.
    parts: VecDeque<LinePart>,
    /// The reads that remain, with the next one last.
    steps: Vec<Step>,
}

/// The next work of [`Lines`], with the total length of the names and values that this involves.
pub(crate) enum NextWork {
    /// The next line is not complete, and needs a copy of further parts.
    Read {
        bytes: usize,
    },
    /// The next line is complete.
    Line {
        bytes: usize,
    },
    End,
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
        let builder = Some(LineBuilder::new(key, kind, ttl));
        Lines { collection, now_ms, builder, complete: None, parts: VecDeque::new(), steps }
    }

    /// Returns the size of the parts that have been copied from the collection, and not returned yet.
    pub(crate) fn held_bytes(&self) -> usize {
        let lines = self.builder.iter().map(|builder| &builder.line).chain(&self.complete);
        let line_bytes: usize = lines.map(Line::bytes).sum();
        let part_bytes: usize = self.parts.iter().map(LinePart::bytes).sum();
        line_bytes + part_bytes
    }

    /// Returns the next work, so that the caller can reserve memory before it calls [`Lines::read`] or takes the line.
    pub(crate) fn next_work(&mut self) -> Result<NextWork, Damaged> {
        self.assemble();
        if let Some(line) = &self.complete {
            return Ok(NextWork::Line { bytes: line.bytes() });
        }
        let Some(step) = self.steps.last() else { return Ok(NextWork::End) };
        let read_bytes = self.measure(step)?;

        // A large read proves that another line follows. A full line therefore need not wait for the copy, which would then be
        // kept while that line is sent.
        if read_bytes > PAGE_BYTES {
            self.complete = self.builder.as_mut().and_then(LineBuilder::take_if_full);
        }
        Ok(match &self.complete {
            Some(line) => NextWork::Line { bytes: line.bytes() },
            None => NextWork::Read { bytes: read_bytes },
        })
    }

    /// Adds the parts that have been read to the next line, until that line is complete.
    fn assemble(&mut self) {
        while self.complete.is_none()
            && let Some(part) = self.parts.pop_front()
        {
            self.complete = self.builder.as_mut().and_then(|builder| builder.push(part));
        }

        if self.complete.is_none() && self.steps.is_empty() {
            self.complete = self.builder.take().and_then(LineBuilder::finish);
        }
    }

    /// Returns the size of the parts that `step` reads. For a small collection, it returns the size of the whole collection.
    fn measure(&self, step: &Step) -> Result<usize, Damaged> {
        let contents = &self.collection;
        if contents.member_bytes() <= PAGE_BYTES {
            return Ok(contents.member_bytes());
        }

        match step {
            Step::Members { rank } => page::measure(contents, line_ranks(contents, *rank), self.now_ms, PAGE_BYTES),
            Step::Groups => stream::groups(contents).map(|found| Ok(found?.0.len())).sum(),
            Step::Consumers { group, skipped } => {
                let consumers = stream::consumers(contents, group).skip(*skipped).take(LINE_PARTS);
                consumers.map(|found| Ok(group.len() + found?.0.len())).sum()
            }
            Step::Pending { group, first } => {
                let entries = stream::pending_entries(contents, group, None, *first, Id::MAX).take(LINE_PARTS);
                entries.map(|found| Ok(group.len() + found?.consumer.len())).sum()
            }
        }
    }

    /// Copies the next parts from the collection, if any remain.
    pub(crate) fn read(&mut self) -> Result<(), Damaged> {
        let Some(step) = self.steps.pop() else { return Ok(()) };
        let contents = &self.collection;
        let parts = &mut self.parts;
        let steps = &mut self.steps;

        match step {
            Step::Members { rank } => {
                let (members, rank) = page::read(contents, line_ranks(contents, rank), self.now_ms, PAGE_BYTES)?;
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

/// Returns the ranks of as many members as one line can have, starting at `rank`.
fn line_ranks(collection: &Collection, rank: usize) -> Range<usize> {
    rank..collection.len().min(rank + LINE_PARTS)
}

impl Iterator for Lines {
    type Item = Result<Line, Error>;

    fn next(&mut self) -> Option<Result<Line, Error>> {
        loop {
            self.assemble();
            if self.complete.is_some() || self.steps.is_empty() {
                return self.complete.take().map(Ok);
            }

            if let Err(damaged) = self.read() {
                return Some(Err(damaged.into()));
            }
        }
    }
}
