//! Rules for Rust code: module comments, forbidden constructs, and constructs that need an explanatory comment.

use super::rust::RustSource;
use super::{Tree, Violation};

/// The files that may use `unsafe`, each with a justification.
const UNSAFE_FILES: &[(&str, &str)] = &[
    ("crates/kvd-alloc/src/control.rs", "calls jemalloc's control interface"),
    ("crates/kvd-alloc/src/lib.rs", "implements an allocator"),
    ("crates/kvd-alloc/src/mappings.rs", "installs jemalloc's extent hooks"),
    ("crates/kvd-alloc/src/recent.rs", "freed blocks are linked through their own memory"),
    ("crates/kvd-alloc/src/thread.rs", "reads jemalloc's counters for the current thread"),
    (
        "crates/kvd-collections/src/contents.rs",
        "the same view reads a collection in a record and in its own allocation",
    ),
    ("crates/kvd-collections/src/version.rs", "views an allocation whose bytes have the address of its trees"),
    ("crates/kvd-engine/src/index/bucket.rs", "threads that wait for a bucket's lock park on its address"),
    ("crates/kvd-engine/src/index/mod.rs", "the index frees its root when it is dropped"),
    ("crates/kvd-engine/src/index/record.rs", "a record is a single variable-sized allocation"),
    ("crates/kvd-engine/src/index/record/owned.rs", "writes the fields of a new record"),
    ("crates/kvd-engine/src/index/root.rs", "roots are accessed through raw pointers and use epoch-based reclamation"),
    ("crates/kvd-engine/src/index/search.rs", "compares all slots of a bucket at once"),
    ("crates/kvd-engine/src/index/segment.rs", "a segment is a single allocation behind a one-word pointer"),
    ("crates/kvd-engine/src/index/table.rs", "the directory is behind a one-word pointer"),
    (
        "crates/kvd-engine/src/index/version.rs",
        "nodes are accessed through tagged pointers and use epoch-based \
         reclamation",
    ),
    ("crates/kvd-engine/src/index/word.rs", "implements tagged pointers"),
    ("crates/kvd-engine/src/memory/reclaim.rs", "frees memory that readers can no longer reach"),
    ("crates/kvd-files/src/name_service.rs", "configures the name lookups of a static glibc"),
    ("crates/kvd-platform/src/aio.rs", "calls io_submit, which has no safe wrapper"),
    ("crates/kvd-platform/src/linux.rs", "makes the system calls that have no safe wrapper"),
    ("crates/kvd-platform/src/posix.rs", "calls POSIX functions that have no safe wrapper"),
    ("crates/kvd-platform/src/processor.rs", "issues prefetch instructions"),
    ("crates/kvd-script/src/hook.rs", "filters the calls of the instruction hook, because entering mlua is slow"),
    ("crates/kvd-script/src/stack.rs", "passes values on Lua's stack, because mlua's handles are slow"),
    (
        "crates/kvd-script/src/state.rs",
        "moves idle Lua states between threads, without the locks of mlua's `send` feature",
    ),
    ("crates/kvd-tree/src/slots.rs", "copies of a branch share one counted reference to each child"),
];

/// The files that may sleep, each with the reason why it cannot wait for an event instead.
const SLEEP_FILES: &[(&str, &str)] = &[
    ("crates/kvcli/src/run/backup/create.rs", "backs off while a cluster elects a leader"),
    ("crates/kvcli/src/run/job/guard.rs", "gives a job the time to end after kvcli has died"),
    ("crates/kvcli/src/run/job/mod.rs", "polls for processes that are not its children"),
    ("crates/kvcli/src/run/watch_command.rs", "polls its job"),
    ("crates/kvcli/src/run/lock/mod.rs", "polls its job"),
    ("crates/kvcli/src/run/lock/lease.rs", "paces renewals, and polls a lock and a clock that counts suspensions"),
    ("crates/kvd-server/src/rest/subscription.rs", "sends keep-alives"),
    ("crates/kvcli/src/run/mirror/mod.rs", "backs off while a store is unavailable"),
    ("crates/kvcli/src/run/mirror/redis/connection.rs", "paces the commands that keep a connection open"),
    ("crates/kvcli/src/run/mirror/redis/primaries.rs", "backs off while two nodes redirect to each other"),
    ("crates/kvcli/src/run/mirror/redis/verify.rs", "gives a change the time to reach the target"),
    ("crates/kvcli/tests/backups/mirror.rs", "paces a writer, and polls the mirror's status"),
    ("crates/kvcli/tests/backups/relay.rs", "simulates a slow link"),
    ("crates/kvcli/tests/switching/mirror/mod.rs", "polls the mirror's status"),
    ("crates/kvcli/tests/switching/mirror/writer.rs", "paces a writer"),
    ("crates/kvcli/tests/switching/mirror/seeded.rs", "varies the time of each fault"),
    ("crates/kvcli/tests/switching/mirror/faults.rs", "shows that a failover does not proceed"),
    ("crates/kvcli/tests/backups/rewind.rs", "separates writes in time, and polls files that lag behind responses"),
    ("crates/kvcli/tests/real_size.rs", "pauses a transfer for longer than the server's timeout"),
    ("crates/kvcli/tests/backups/standby.rs", "paces a reader of the standby"),
    ("crates/kvcli/tests/backups/seaweed.rs", "polls a server that does not announce its readiness"),
    ("tools/kvd-testkit/src/redis_server.rs", "polls a server that does not announce its readiness"),
    ("crates/kvd-backup/src/schedule/mod.rs", "waits until the next backup is due"),
    ("crates/kvcli/tests/backups/schedule.rs", "polls for backups that a server creates on its own"),
    ("crates/kvd-platform/src/portable.rs", "POSIX can only poll for the exit of another process"),
    ("crates/kvd-client/src/retry.rs", "backs off between retries"),
    ("crates/kvd-cluster/src/membership/joining.rs", "polls for members that have not started yet"),
    ("crates/kvd-cluster/src/log/mod.rs", "delays writing the commit index until the log is idle"),
    (
        "crates/kvd-cluster/src/net/transfer.rs",
        "a broken connection: nothing signals when the other member is reachable again",
    ),
    ("crates/kvd-cluster/tests/members/time.rs", "polls members and simulates network delay"),
    ("crates/kvd-daemon/src/cluster/requests.rs", "waits for the delay that the operator asks for"),
    ("crates/kvd/tests/leader_zone.rs", "shows that no transfer happens"),
    ("crates/kvd/tests/forming.rs", "polls nodes and their logs"),
    ("tools/kvd-testkit/src/nodes.rs", "polls until replicas have moved"),
    ("tools/kvd-trials/src/time.rs", "times faults and paces clients"),
    ("crates/kvd-store/src/replicated/member.rs", "times out responses from a former leader"),
    ("crates/kvd-engine/src/request_thread.rs", "throttles writers, and polls for evictions on other nodes"),
    ("crates/kvd-store/src/local/wait_queue.rs", "retries requests that wait for different things"),
    ("crates/kvd-store/src/budget/account.rs", "polls the resident memory"),
    ("crates/kvd-store/src/budget/tests.rs", "advances a paused clock"),
    ("crates/kvd-store/src/heap.rs", "polls the allocator, and paces defragmentation"),
    ("crates/kvd-cluster/src/runtime/throttle.rs", "throttles background work and writes"),
    ("crates/kvd-server/src/net/listener.rs", "backs off when file descriptors run out"),
    ("crates/kvd-server/src/net/unix_socket.rs", "polls a directory lock, because file locks have no timeout"),
    ("crates/kvd-server/src/worker.rs", "times out in-flight requests at shutdown"),
    ("crates/kvd-server/src/peer.rs", "times out the idle connections of other members at shutdown"),
    ("crates/kvd-store/src/replicated/leader_pool.rs", "times out idle connections"),
    ("crates/kvd-cluster/src/leases/promises.rs", "waits until a lease has ended"),
    ("crates/kvd-cluster/src/reads/lease.rs", "paces the renewals of a lease"),
    ("crates/kvd-store/src/backend/nodes.rs", "paces the transfers away from a poorly connected node"),
];

pub(super) fn lexes(tree: &Tree) -> Vec<Violation> {
    tree.named(".rs")
        .filter(|(file, _)| file.rust.is_none())
        .map(|(file, _)| file.violation(1, "cannot tokenize this file; run cargo build for details"))
        .collect()
}

pub(super) fn opening(tree: &Tree) -> Vec<Violation> {
    tree.named(".rs")
        .filter(|(_, text)| !text.starts_with("//! "))
        .map(|(file, _)| file.violation(1, "start the file with a //! comment that says what the module does"))
        .collect()
}

pub(super) fn unfinished(tree: &Tree) -> Vec<Violation> {
    const MARKERS: [&str; 3] = [concat!("FIX", "ME"), concat!("XX", "X"), concat!("TO", "DO")];
    let mut violations = Vec::new();
    for (file, source) in tree.rust() {
        for name in ["todo", "unimplemented", "dbg"] {
            for at in source.find(&[name, "!"]) {
                let advice = format!("remove {name}!: implement the case, or reject it with a clear error");
                violations.push(file.violation(source.tokens[at].line, advice));
            }
        }
    }

    for (file, text) in tree.texts() {
        for (index, line) in text.lines().enumerate() {
            let is_marker = |word: &str| MARKERS.contains(&word);
            if line.split(|c: char| !c.is_alphanumeric() && c != '_').any(is_marker) {
                let advice = "to-do markers are not allowed: finish the work or open an issue";
                violations.push(file.violation(index + 1, advice));
            }
        }
    }
    violations
}

pub(super) fn unsafe_(tree: &Tree) -> Vec<Violation> {
    unsafe_outside(UNSAFE_FILES, tree)
}

fn unsafe_outside(allowed: &[(&str, &str)], tree: &Tree) -> Vec<Violation> {
    let mut violations = stale(tree, allowed, &["unsafe"]);
    for (file, source) in tree.rust() {
        for at in source.find(&["unsafe"]) {
            let line = source.tokens[at].line;
            // An unsafe fn states its requirements in its doc comment, which clippy checks.
            let needs_comment = source.text(at + 1) != "fn";
            if !is_allowed(allowed, &file.path) {
                let advice = "use safe code, or add the file and a reason to UNSAFE_FILES in xtask";
                violations.push(file.violation(line, advice));
            } else if needs_comment && !source.comment_on(at).contains("SAFETY:") {
                violations.push(file.violation(line, "add a SAFETY: comment that explains why this is sound"));
            }
        }
    }
    violations
}

/// Requires a comment on each atomic ordering. One comment also covers the atomic operations on the directly following
/// lines.
pub(super) fn ordering(tree: &Tree) -> Vec<Violation> {
    const ORDERINGS: [&str; 5] = ["Relaxed", "Acquire", "Release", "AcqRel", "SeqCst"];
    let mut violations = Vec::new();
    for (file, source) in tree.rust() {
        let mut last_explained_line = 0;
        for at in source.find(&["Ordering", ":", ":"]) {
            let line = source.tokens[at].line;
            if matches!(source.text(at + 3), "{" | "*") {
                violations.push(file.violation(line, "import Ordering alone, and name the ordering where it is used"));
            }
            if !ORDERINGS.contains(&source.text(at + 3)) {
                continue;
            }

            let follows_explained = source.statement_line(at) <= last_explained_line + 1 && last_explained_line > 0;
            if follows_explained || !source.comment_on(at).is_empty() {
                last_explained_line = line;
            } else {
                let advice = "say in a comment which operation it pairs with, or why it needs none";
                violations.push(file.violation(line, advice));
            }
        }
    }
    violations
}

pub(super) fn sleeping(tree: &Tree) -> Vec<Violation> {
    sleeping_outside(SLEEP_FILES, tree)
}

fn sleeping_outside(allowed: &[(&str, &str)], tree: &Tree) -> Vec<Violation> {
    let mut violations = stale(tree, allowed, &["sleep", "("]);
    for (file, source) in tree.rust().filter(|(file, _)| !is_allowed(allowed, &file.path)) {
        for at in source.find(&["sleep", "("]) {
            let advice = "wait for an event instead, or add the file and a reason to SLEEP_FILES in xtask";
            violations.push(file.violation(source.tokens[at].line, advice));
        }
    }
    violations
}

pub(super) fn ignore(tree: &Tree) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (file, source) in tree.rust() {
        for at in source.find(&["#", "[", "ignore", "]"]) {
            violations.push(file.violation(source.tokens[at].line, "write #[ignore = \"why, and how to run it\"]"));
        }
    }
    violations
}

fn is_allowed(allowed: &[(&str, &str)], path: &str) -> bool {
    allowed.iter().any(|(file, _)| *file == path)
}

/// Reports unused allowlist entries, because they would let new uses go unnoticed.
fn stale(tree: &Tree, allowed: &[(&str, &str)], pattern: &[&str]) -> Vec<Violation> {
    let uses = |path: &str| tree.rust().any(|(file, source)| file.path == path && uses(source, pattern));
    allowed
        .iter()
        .filter(|(path, _)| !uses(path))
        .map(|(path, _)| {
            Violation::new(path, 1, format!("no longer uses {}: remove it from the allowlist in xtask", pattern[0]))
        })
        .collect()
}

fn uses(source: &RustSource, pattern: &[&str]) -> bool {
    source.find(pattern).next().is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(check: impl Fn(&Tree) -> Vec<Violation>, text: &str) -> Vec<usize> {
        check(&Tree::of([("crates/x/src/a.rs", text)])).into_iter().map(|violation| violation.line).collect()
    }

    #[test]
    fn untokenizable_file_is_reported() {
        assert_eq!(lines(lexes, "fn f() {}\n"), [0; 0]);
        assert_eq!(lines(lexes, "fn f() {\n"), [1]);
    }

    #[test]
    fn missing_module_comment_is_reported() {
        assert_eq!(lines(opening, "//! Owns a.\n"), [0; 0]);
        assert_eq!(lines(opening, "use std::fs;\n//! Owns a.\n"), [1]);
        assert_eq!(lines(opening, "//!\n"), [1]);
    }

    #[test]
    fn placeholders_and_markers_are_reported() {
        let mark = concat!("FIX", "ME");
        assert_eq!(lines(unfinished, &format!("fn f() {{ todo!() }}\n// {mark}: later\n")), [1, 2]);
        assert_eq!(lines(unfinished, "fn f() {\n    dbg!(1);\n    unimplemented!() }\n"), [3, 2]);
        assert_eq!(lines(unfinished, &format!("// todo!() in words\nconst A: &str = \"a{mark}b\";\n")), [0; 0]);
    }

    #[test]
    fn disallowed_or_uncommented_unsafe_is_reported() {
        let code = "fn f() {\n    unsafe { g() }\n}\n";
        let safe = "fn f() {\n    // SAFETY: g asks nothing.\n    unsafe { g() }\n}\n";
        let allowed = [("crates/x/src/a.rs", "a test")];

        assert_eq!(lines(|tree| unsafe_outside(&[], tree), safe), [3]);
        assert_eq!(lines(|tree| unsafe_outside(&allowed, tree), code), [2]);
        assert_eq!(lines(|tree| unsafe_outside(&allowed, tree), safe), [0; 0]);
        assert_eq!(lines(|tree| unsafe_outside(&allowed, tree), "// unsafe no more\n"), [1]);
    }

    #[test]
    fn uncommented_ordering_is_reported() {
        let in_fn = |body: &str| format!("fn f() {{\n{body}\n}}\n");
        let bare = in_fn("a.load(Ordering::Acquire);");
        let same_line = in_fn("a.load(Ordering::Acquire); // Acquire: pairs with the store in g");
        let above = in_fn("// Only summed.\na\n    .load(Ordering::Relaxed);\nb.load(Ordering::Relaxed);");
        let separated = in_fn("// Only summed.\na.load(Ordering::Relaxed);\n\nb.load(Ordering::Relaxed);");

        assert_eq!(lines(ordering, &bare), [2]);
        assert_eq!(lines(ordering, &same_line), [0; 0]);
        assert_eq!(lines(ordering, &above), [0; 0]);
        assert_eq!(lines(ordering, &separated), [5]);
        assert_eq!(lines(ordering, "fn f() -> Ordering { Ordering::Less }\n"), [0; 0]);
        assert_eq!(lines(ordering, "use std::sync::atomic::Ordering::{Acquire, Release};\n"), [1]);
    }

    #[test]
    fn sleep_is_reported() {
        let code = "fn f() {\n    thread::sleep(SECOND);\n}\n";
        assert_eq!(lines(|tree| sleeping_outside(&[], tree), code), [2]);
        assert_eq!(lines(|tree| sleeping_outside(&[("crates/x/src/a.rs", "a test")], tree), code), [0; 0]);
        assert_eq!(lines(|tree| sleeping_outside(&[], tree), "// sleep(1)\n"), [0; 0]);
    }

    #[test]
    fn ignored_test_without_reason_is_reported() {
        assert_eq!(lines(ignore, "#[test]\n#[ignore]\nfn f() {}\n"), [2]);
        assert_eq!(lines(ignore, "#[test]\n#[ignore = \"takes an hour: make soak\"]\nfn f() {}\n"), [0; 0]);
    }
}
