//! Performance hints shown at startup. The defaults need no tuning, so each hint concerns the operating system or a
//! changed setting.

use std::fs;

use rustix::process::{Resource, getrlimit};

use kvd_config::Config;
use kvd_server::{BACKLOG, OTHER_FILES};

const HUGE_PAGES: &str = "/sys/kernel/mm/transparent_hugepage/enabled";

/// The system's resources and limits. A value that cannot be determined is `None` and produces no hint.
struct System {
    cores: Option<usize>,
    /// The transparent huge page modes, with the active mode in brackets.
    huge_pages: Option<String>,
    /// The hard limit on open files. The server raises the soft limit itself.
    open_files_max: Option<u64>,
    /// The maximum listen backlog (`net.core.somaxconn`).
    backlog_max: Option<u32>,
}

/// Returns one hint for each recommended change.
pub(crate) fn hints(config: &Config) -> Vec<String> {
    let read = |path| fs::read_to_string(kvd_platform::kernel_path(path)?).ok();
    let system = System {
        cores: std::thread::available_parallelism().ok().map(usize::from),
        huge_pages: read(HUGE_PAGES),
        open_files_max: getrlimit(Resource::Nofile).maximum,
        backlog_max: read("/proc/sys/net/core/somaxconn").and_then(|text| text.trim().parse().ok()),
    };
    hints_for(&system, config.workers, config.limits.connections_max)
}

fn hints_for(system: &System, workers: usize, connections_max: usize) -> Vec<String> {
    let mut hints = Vec::new();
    if system.huge_pages.as_ref().is_some_and(|choices| choices.contains("[never]")) {
        hints.push(format!(
            "huge pages are off, which slows a store with many keys: run `echo madvise > {HUGE_PAGES}` as root, \
             then restart kvd"
        ));
    }

    if let Some(cores) = system.cores.filter(|cores| *cores != workers) {
        let effect =
            if workers < cores { "leaves cores unused" } else { "is slower, because workers compete for cores" };
        hints.push(format!(
            "server.workers = {workers} {effect}: stop kvd, and start it without that setting or with `--workers {cores}`"
        ));
    }

    let wanted = (connections_max as u64).saturating_add(OTHER_FILES);
    if let Some(files) = system.open_files_max.filter(|files| *files < wanted) {
        let allowed = files.saturating_sub(OTHER_FILES).max(1);
        hints.push(format!(
            "the hard limit of {files} open files allows {allowed} connections, and further clients wait: raise it to {wanted} \
             (LimitNOFILE of a service, or nofile in /etc/security/limits.conf), or set limits.connections_max = {allowed}"
        ));
    }

    if let Some(backlog) = system.backlog_max.filter(|backlog| *backlog < BACKLOG) {
        hints.push(format!(
            "the listen backlog is limited to {backlog}, so bursts of new connections stall: run `sysctl \
             net.core.somaxconn={BACKLOG}` as root, then restart kvd"
        ));
    }
    hints
}

#[cfg(test)]
mod tests {
    use super::*;

    fn good() -> System {
        let huge_pages = Some("always [madvise] never\n".to_owned());
        System { cores: Some(4), huge_pages, open_files_max: Some(1_064), backlog_max: Some(BACKLOG) }
    }

    #[test]
    fn each_problem_produces_exactly_one_hint() {
        let unknown = System { cores: None, huge_pages: None, open_files_max: None, backlog_max: None };
        assert!(hints_for(&good(), 4, 1_000).is_empty() && hints_for(&unknown, 4, 1_000).is_empty());

        for (system, advice) in [
            (System { huge_pages: Some("always madvise [never]\n".to_owned()), ..good() }, "`echo madvise > /sys/"),
            (
                System { cores: Some(8), ..good() },
                "unused: stop kvd, and start it without that setting or with `--workers 8`",
            ),
            (System { cores: Some(2), ..good() }, "is slower"),
            (
                System { open_files_max: Some(1_063), ..good() },
                "allows 999 connections, and further clients wait: raise it to 1064",
            ),
            (System { backlog_max: Some(128), ..good() }, "`sysctl net.core.somaxconn=1024`"),
        ] {
            let hints = hints_for(&system, 4, 1_000);
            assert!(matches!(&hints[..], [hint] if hint.contains(advice)), "{advice}: {hints:?}");
        }
    }
}
