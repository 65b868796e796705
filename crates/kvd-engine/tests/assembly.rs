//! Checks that reads use no locked instruction, memory exchange or fence in a release build.
//!
//! The test builds and disassembles `examples/get.rs` and follows the calls of a get, a batched get and a get command,
//! including the pin. This catches such instructions even if a library or the compiler introduces them. The tables
//! below list the functions to skip and the functions that must be reached.
#![cfg(all(target_arch = "x86_64", not(any(kvd_loom, kvd_shuttle))))]

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::process::Command;

/// The functions that the check skips, as a substring of the symbol name and a reason.
const NOT_FOLLOWED: &[(&str, &str)] = &[
    ("fence_without_membarrier", "runs only on systems without membarrier"),
    ("run_other", "handles commands other than get"),
    ("7command4long7execute", "handles commands that visit many members of a collection"),
    ("16share_collection", "takes a reference to a collection, which a string never needs"),
    ("kvd_types..entry..Entry$GT$", "drops an entry, and possibly its collection, during unwinding"),
    ("kvd_types..reply..Reply", "drops a reply, and possibly its collection, during unwinding"),
    ("5Trash6submit", "submits a full batch of memory retired by this worker's writes"),
    ("5Trash14park_or_submit", "parks or submits memory retired by this worker's writes"),
    ("9Collector18collect_in_passing", "frees memory retired by writes"),
    ("panic", "aborts the request"),
    ("expect_failed", "aborts the request"),
    ("unwrap_failed", "aborts the request"),
    ("_Unwind_Resume", "after a panic"),
    ("assert_failed", "aborts the request"),
    ("7raw_vec12handle_error", "out of memory: aborts the process"),
    ("18handle_alloc_error", "out of memory: aborts the process"),
];

/// The functions that may make indirect calls, as a substring of the symbol name and a reason. All of these calls
/// manage a value's bytes.
const CALLS_BY_ADDRESS: &[(&str, &str)] = &[
    ("6Record5entry", "values of 16 KiB or more are shared by reference counting"),
    ("drop_in_place", "drops a reply during unwinding"),
];

/// A read path to check.
struct ReadPath {
    /// The name of the function in `examples/get.rs` at which the read path starts.
    begin: &'static str,
    /// Functions that must be reached, which confirms that the test inspects the right code.
    meets: &'static [&'static str],
    /// Prefixes of the assembly instructions that the read path must contain.
    runs: &'static [&'static str],
}

/// The read paths. `pcmpeq`, the SIMD comparison of a bucket's slots, identifies the fast lookup. Full buckets and keys
/// with older versions take the slow path.
const READ_PATHS: &[ReadPath] = &[
    ReadPath {
        begin: "kvd_assembly_get",
        meets: &["fence_without_membarrier", "get_slowly", "6Bucket4find", "6Record14value_by_flags"],
        runs: &["pcmpeq"],
    },
    ReadPath {
        begin: "kvd_assembly_many",
        meets: &["fence_without_membarrier", "get_slowly", "6Bucket4find", "6Record14value_by_flags"],
        runs: &["pcmpeq", "prefetch"],
    },
    ReadPath {
        begin: "kvd_assembly_execute",
        meets: &["fence_without_membarrier", "get_slowly", "6Bucket4find", "6Record5entry", "run_other"],
        runs: &["pcmpeq"],
    },
];

type Functions = BTreeMap<String, Vec<String>>;

#[test]
#[ignore = "needs a release build: make test-full"]
fn get_uses_no_locked_instruction_or_fence() {
    let functions = disassemble(&build());

    for path in READ_PATHS {
        let (reached, forbidden) = follow(&functions, path.begin);
        assert!(forbidden.is_empty(), "{} reaches forbidden instructions: {forbidden:#?}", path.begin);
        for part in path.meets {
            assert!(
                reached.iter().any(|name| name.contains(part)),
                "{} does not reach {part}: {reached:#?}",
                path.begin
            );
        }
        for instruction in path.runs {
            let runs = |name: &String| functions.get(name).is_some_and(|lines| has(lines, instruction));
            assert!(reached.iter().any(runs), "{} does not run {instruction}", path.begin);
        }
    }

    // Check the detector itself: a commit locks its bucket, so the write path must contain a locked instruction.
    let (_, forbidden) = follow(&functions, "run_other");
    assert!(forbidden.iter().any(|found| found.contains("lock cmpxchg")), "{forbidden:#?}");
}

/// Returns the functions reachable from `begin`, including itself, and the forbidden instructions in them.
fn follow(functions: &Functions, begin: &str) -> (BTreeSet<String>, Vec<String>) {
    let begin = functions.keys().find(|name| name.contains(begin)).expect("the example has the function");
    let mut reached = BTreeSet::new();
    let mut forbidden = Vec::new();
    let mut pending = vec![begin.clone()];

    while let Some(name) = pending.pop() {
        if !reached.insert(name.clone()) || name != *begin && is_one_of(NOT_FOLLOWED, &name) {
            continue;
        }
        // C library functions, such as allocation, `memcmp` and `memcpy`, are not part of the binary.
        let Some(lines) = functions.get(&name) else { continue };
        for line in lines {
            if is_forbidden(line) || calls_by_address(line) && !is_one_of(CALLS_BY_ADDRESS, &name) {
                forbidden.push(format!("{name}: {line}"));
            }
            pending.extend(called(line));
        }
    }

    (reached, forbidden)
}

fn is_one_of(parts: &[(&str, &str)], name: &str) -> bool {
    parts.iter().any(|(part, _)| name.contains(part))
}

fn has(lines: &[String], instruction: &str) -> bool {
    lines.iter().any(|line| line.starts_with(instruction))
}

/// Returns whether the line is a call whose target has no symbol name.
fn calls_by_address(line: &str) -> bool {
    line.starts_with("call") && called(line).is_none()
}

fn is_forbidden(line: &str) -> bool {
    let instruction = line.split_whitespace().next().unwrap_or("");
    let with_memory = line.contains('(');
    matches!(instruction, "lock" | "mfence" | "lfence" | "sfence") || instruction.starts_with("xchg") && with_memory
}

/// Returns the function that a call or jump instruction targets.
fn called(line: &str) -> Option<String> {
    let instruction = line.split_whitespace().next()?;
    if !(instruction.starts_with("call") || instruction.starts_with('j')) {
        return None;
    }
    let name = line.split('<').nth(1)?.split(['>', '+', '@']).next()?;
    Some(name.to_owned())
}

fn build() -> PathBuf {
    let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".to_owned());
    let target = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join("assembly");
    let mut command = Command::new(cargo);
    command.args(["build", "--release", "--locked", "--package", "kvd-engine", "--example", "get", "--target-dir"]);
    let output = command.arg(&target).output().expect("cargo runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    target.join("release/examples/get")
}

/// Returns the instructions of each function in the program.
fn disassemble(program: &PathBuf) -> Functions {
    let output = Command::new("objdump").args(["--disassemble", "--no-show-raw-insn"]).arg(program).output();
    let output = output.expect("objdump (from binutils) must be installed");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let mut functions = BTreeMap::new();
    let mut lines: &mut Vec<String> = functions.entry(String::new()).or_default();
    for line in String::from_utf8_lossy(&output.stdout).lines() {
        if let Some(name) = line.strip_suffix(">:").and_then(|line| line.split('<').nth(1)) {
            lines = functions.entry(name.to_owned()).or_default();
        } else if let Some((_, instruction)) = line.split_once(":\t") {
            lines.push(instruction.to_owned());
        }
    }
    functions
}
