//! Golden tests for the encoding of messages between members. Rolling upgrades depend on these bytes, so an existing
//! line must never change.

use super::*;
use crate::net::link::{Client, Purpose};
use crate::protocol::control::{ControlEntry, HardState, LeadershipStart, Members, RaftBatch, from_bytes, to_bytes};
use crate::protocol::halt::Halt;
use crate::protocol::wire::Alarm;

const AT: LogPosition = LogPosition { term: 2, index: 3 };
const VOTE: WireVote = WireVote { term: 4, member: 5, is_committed: true };

fn peer() -> Peer {
    Peer { address: "a:1".to_owned() }
}

/// Checks each value's bytes, and that decoding them loses nothing.
#[track_caller]
fn check<T: Encode<()> + for<'b> Decode<'b, ()>>(cases: impl IntoIterator<Item = (T, &'static str)>) {
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let mut found = Vec::new();
    let mut expected = Vec::new();
    for (value, golden) in cases {
        let bytes = to_bytes(&value);
        assert_eq!(to_bytes(&from_bytes::<T>(&bytes).unwrap()), bytes);
        found.push(hex(&bytes));
        expected.push(golden.replace(' ', ""));
    }
    assert_eq!(found, expected);
}

fn append(entries: Vec<WireEntry>, is_heartbeat: Option<bool>) -> PeerRequest {
    PeerRequest::Append(Append {
        vote: VOTE,
        before: Some(AT),
        committed: None,
        entries,
        is_heartbeat,
        has_quorum: is_heartbeat,
    })
}

#[test]
fn requests_of_level_4_keep_their_bytes() {
    let candidate = || Candidate { vote: VOTE, last: Some(AT), is_asked_for: false };
    check([
        (
            append(vec![WireEntry { at: AT, bytes: vec![9].into() }], None),
            "8200 81 84 830405f5 820203 f6 81 82 820203 4109",
        ),
        (PeerRequest::Vote(candidate()), "8201 81 83 830405f5 820203 f4"),
        (PeerRequest::PreVote(candidate()), "8202 81 83 830405f5 820203 f4"),
        (
            PeerRequest::TransferLeadership(Transfer { from: VOTE, to: 6, last: Some(AT) }),
            "8203 81 83 830405f5 06 820203",
        ),
        (PeerRequest::Fetch(VOTE, None, None), "8204 81 830405f5"),
        (PeerRequest::Part(Part { index: 3, offset: 7, bytes: None }), "8205 81 820307"),
        (PeerRequest::AllocateId, "8206 80"),
        (PeerRequest::Enter(Enter { id: 6, peer: peer(), level: 4 }), "8207 81 83 06 8163613a31 04"),
        (PeerRequest::ChangeEntries([("t".to_owned(), None)].into(), 7), "8208 82 a1 6174 f6 07"),
        (PeerRequest::Word, "8209 80"),
        (PeerRequest::ReadIndex(TermReport { member: 5, term: 4 }), "820a 81 820504"),
    ]);
}

#[test]
fn probes_and_relays_keep_their_bytes() {
    let cause = Some("x".to_owned());
    let link = Link { outgoing: LinkState::Steady, both_ways: LinkState::Broken, cause, is_running: true };
    let view = View { address: "a".to_owned(), links: [("b".to_owned(), link)].into() };

    check([(PeerRequest::Probe(view.clone()), "820d 81 82 6161 a1 6162 84 02 00 6178 f5")]);
    check([(ResponseBody::View(view), "820e 81 82 6161 a1 6162 84 02 00 6178 f5")]);
    check([(Purpose::Relay("a".to_owned()), "8207 81 6161")]);
}

#[test]
fn leases_keep_their_bytes() {
    let grant = LeaseGrant { last_index: 1, clock_ms: 2, limit_ms: 3, readers_ms: 4 };

    check([(PeerRequest::Lease(TermReport { member: 5, term: 4 }), "820e 81 820504")]);
    check([(PeerRequest::Promise(4), "8210 81 04")]);
    check([(ResponseBody::Lease(grant), "820f 81 8401020304")]);
}

#[test]
fn large_values_are_sent_without_a_copy() {
    let value = bytes::Bytes::from(vec![7; 1 << 20]);
    let entry = || {
        let mut bytes = GatherBuffer::from(vec![1, 2]);
        bytes.push(&value);
        WireEntry { at: AT, bytes }
    };
    let request = append(vec![entry(), entry()], Some(false));

    let gathered = request.gather();
    let addresses: Vec<_> = gathered.shared_parts().map(|part| part.as_ptr()).collect();
    assert_eq!(addresses, [value.as_ptr(); 2]);
    assert!(gathered.into_bytes() == to_bytes(&request));
}

#[test]
fn responses_of_level_4_keep_their_bytes() {
    check([(
        PeerResponse { member: 5, wall_ms: 9, what: ResponseBody::Done, level: 4, status: None, space: None },
        "84 05 09 820080 04",
    )]);

    check([
        (ResponseBody::DoneUpTo(Some(AT)), "8201 81 820203"),
        (ResponseBody::Conflict, "8202 80"),
        (ResponseBody::HigherVote(VOTE), "8203 81 830405f5"),
        (ResponseBody::Voted(Voted { vote: VOTE, is_granted: true, last: Some(AT) }), "8204 81 83 830405f5 f5 820203"),
        (
            ResponseBody::Part(FilePart { at: AT, file_bytes: 1, bytes: vec![9], term_ends: None }),
            "8205 81 83 820203 01 4109",
        ),
        (ResponseBody::Refused("x".to_owned()), "8206 81 6178"),
        (ResponseBody::Named(AllocatedId { id: 6, epoch: 7 }), "8207 81 820607"),
        (ResponseBody::Redirect(peer()), "8208 81 8163613a31"),
        (ResponseBody::Removed, "8209 80"),
        (ResponseBody::Word(4), "820a 81 04"),
        (ResponseBody::ReadIndex(ReadIndex { revision: 1, now_ms: 2, index: 3 }), "820b 81 83010203"),
        (ResponseBody::NotLeader, "820c 80"),
    ]);
}

#[test]
fn log_entries_and_the_stored_vote_keep_their_bytes() {
    let batch = RaftBatch { leadership_id: 1, first: 2, last: 3, now_ms: 4, until_ms: 5 };
    check([
        (ControlEntry::Blank, "8200 80"),
        (ControlEntry::Members(Members::first(1, peer())), "8201 81 82 818101 a1 01 8163613a31"),
        (ControlEntry::StartLeadership(7, None), "8202 81 07"),
        (ControlEntry::StartLeadership(7, Some(LeadershipStart { index: 1, random: 2 })), "8202 82 07 820102"),
        (ControlEntry::Round(batch), "8203 81 850102030405"),
        (ControlEntry::AllocateId, "8204 80"),
        (ControlEntry::ChangeEntries([("t".to_owned(), None)].into()), "8205 81 a1 6174 f6"),
        (ControlEntry::Level(4), "8206 81 04"),
        (ControlEntry::Placement(vec![vec![1]]), "8208 81 818101"),
        (ControlEntry::Leaves(1), "8209 81 01"),
        (ControlEntry::Checkpoint, "820b 80"),
    ]);

    let hard_state = |halt| HardState { id: 1, vote: Some(VOTE), committed: Some(AT), halt };
    check([
        (hard_state(None), "83 01 830405f5 820203"),
        (hard_state(Some(Halt::Diverged("x".to_owned()))), "84 01 830405f5 820203 8200816178"),
        (hard_state(Some(Halt::LostLog)), "84 01 830405f5 820203 820180"),
    ]);
}

#[test]
fn messages_of_level_5_keep_their_bytes() {
    check([
        (append(Vec::new(), Some(true)), "8200 81 86 830405f5 820203 f6 80 f5 f5"),
        (PeerRequest::Fetch(VOTE, Some(AT), Some(peer())), "8204 83 830405f5 820203 8163613a31"),
        (PeerRequest::Part(Part { index: 3, offset: 7, bytes: Some(8) }), "8205 81 83030708"),
        (PeerRequest::Rejoin(6), "820b 81 06"),
        (PeerRequest::Health, "820c 80"),
    ]);

    let code = "c".to_owned();
    let detail = "d".to_owned();
    let alarms = vec![Alarm { member: 1, address: "a".to_owned(), code: code.clone(), detail: detail.clone() }];
    let part = FilePart { at: AT, file_bytes: 1, bytes: vec![9], term_ends: Some(vec![AT]) };
    check([
        (ResponseBody::Part(part), "8205 81 84 820203 01 4109 81820203"),
        (
            ResponseBody::Health(Some(Health { voters: 3, current: 2, alarms, refusals: Vec::new() })),
            "820d 81 84 03 02 81 84 01 6161 6163 6164 80",
        ),
    ]);

    let status = Some(Status {
        problem: Some(Problem { code, detail }),
        settings: [("k".to_owned(), "v".to_owned())].into(),
        checksum: Some(Checksum { index: 3, value: 8 }),
        shortage: None,
    });
    let response = PeerResponse { member: 5, wall_ms: 9, what: ResponseBody::Done, level: 5, status, space: None };
    check([(response, "85 05 09 820080 05 83 8261636164 a1616b6176 820308")]);
}

#[test]
fn messages_about_disk_space_keep_their_bytes() {
    check([(PeerRequest::Allocate(7), "820f 81 07")]);

    let status = Some(Status { shortage: Some(DiskShortage::RefusesLargeWrites), ..Status::default() });
    let space = Some(LogSpace { last: 3, free_bytes: 8, headroom_bytes: 2, is_full: true, is_stuck: false });
    let response = PeerResponse { member: 5, wall_ms: 9, what: ResponseBody::Done, level: 5, status, space };
    check([(response, "86 05 09 820080 05 84 f6 a0 f6 01 85 03 08 02 f5 f4")]);
}

#[test]
fn the_purposes_of_connections_keep_their_bytes() {
    let client =
        |is_tls| Client { address: "a:1".to_owned(), names: vec!["n".to_owned()], is_tls, ..Client::default() };
    check([
        (Purpose::Members, "8200 80"),
        (Purpose::Rest(client(None)), "8201 81 82 63613a31 81616e"),
        (Purpose::Resp(client(None)), "8202 81 82 63613a31 81616e"),
        (Purpose::Resp(client(Some(true))), "8202 81 83 63613a31 81616e f5"),
        (Purpose::Resp(Client { marker: Some("m".to_owned()), ..client(None) }), "8202 81 84 63613a31 81616e f6 616d"),
        (Purpose::Rest(Client { term: Some(7), ..client(None) }), "8201 81 85 63613a31 81616e f6 f6 07"),
        (Purpose::Rest(Client { has_sessions: Some(true), ..client(None) }), "8201 81 86 63613a31 81616e f6 f6 f6 f5"),
        (Purpose::Replicas(7), "8203 81 07"),
        (Purpose::Calls, "8204 80"),
    ]);
}

#[test]
fn a_transfer_ends_only_the_lease_of_the_preceding_term() {
    let authorizer = |is_asked_for, term| {
        let current = Vote::new_committed(term, 1);
        Candidate { vote: VOTE, last: Some(AT), is_asked_for }.into_request(current).leadership_transfer_from
    };

    assert_eq!(authorizer(true, VOTE.term - 1), Some(Vote::new_committed(VOTE.term - 1, 1)));
    assert_eq!(authorizer(true, VOTE.term - 2), None);
    assert_eq!(authorizer(true, VOTE.term), None);
    assert_eq!(authorizer(false, VOTE.term - 1), None);
}
