//! How much memory the process may use before the kernel kills it: the limit of its cgroup, or the machine's memory if that is
//! less. A percentage in `memory.max` refers to this amount.
//!
//! # Source
//! The manual pages cgroups(7) and proc_pid_mountinfo(5), and the kernel's guides to both versions of the memory controller.

use std::path::{Component, Path, PathBuf};
use std::{fmt, fs};

use bytesize::ByteSize;

/// The resident memory of a process is at most this percentage of `memory.max`, plus a fixed amount.
const RESIDENT_PERCENT: u64 = 115;
const STANDALONE_FIXED_BYTES: u64 = 64 << 20;
const MEMBER_FIXED_BYTES: u64 = 128 << 20;

/// The value of `memory.max` that selects [`AvailableMemory::fitting_bytes`].
pub(super) const AUTO: &str = "auto";

/// The share of the available memory that `auto` selects, unless the fixed amount requires less.
const USUAL_PERCENT: u64 = 75;

/// The share that `auto` selects if the available memory is too small for the fixed amount.
const LEAST_PERCENT: u64 = 10;

/// Returns the bound on the resident memory of a server with this value of `memory.max`.
pub fn resident_bytes_max(memory_bytes_max: u64, is_member: bool) -> u64 {
    (memory_bytes_max / 100).saturating_mul(RESIDENT_PERCENT).saturating_add(fixed_bytes(is_member))
}

fn fixed_bytes(is_member: bool) -> u64 {
    if is_member { MEMBER_FIXED_BYTES } else { STANDALONE_FIXED_BYTES }
}

/// The memory that is available to this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AvailableMemory {
    bytes: usize,
    /// Whether the amount comes from a cgroup limit that is lower than the machine's memory.
    is_cgroup_limit: bool,
}

impl AvailableMemory {
    /// Reads the current limits, which can change while the process runs.
    pub fn detect() -> AvailableMemory {
        let physical = kvd_platform::physical_memory_bytes().unwrap_or(usize::MAX);
        if kvd_platform::IS_LINUX {
            AvailableMemory::read(Path::new("/"), physical)
        } else {
            AvailableMemory { bytes: physical, is_cgroup_limit: false }
        }
    }

    /// Reads the memory limits from the /proc and cgroup files under `root`. Files that are missing or contain no
    /// number are ignored.
    fn read(root: &Path, physical: usize) -> AvailableMemory {
        // LXC reports a container's memory limit only in /proc/meminfo. The file may be unreadable, because kvd's
        // systemd unit hides it.
        let reported = field(&text(&root.join("proc/meminfo")), "MemTotal:").and_then(|kib| kib.checked_mul(1024));
        let machine = reported.map_or(physical, |reported| reported.min(physical));

        // Ignore limits above the machine's memory, because cgroup v1 reports "unlimited" as a huge number.
        let limit = cgroup_limit(root).filter(|limit| *limit < machine);
        AvailableMemory { bytes: limit.unwrap_or(machine), is_cgroup_limit: limit.is_some() }
    }

    /// Converts a percentage such as `75%` or `87.5%` to bytes. Returns `None` unless it is above 0% and at most 100%.
    pub(super) fn share(self, text: &str) -> Option<usize> {
        let percent: f64 = text.trim().strip_suffix('%')?.trim_end().parse().ok()?;
        (percent > 0.0 && percent <= 100.0).then(|| (self.bytes as f64 * percent / 100.0) as usize)
    }

    /// Returns the usual share of the available memory.
    pub(super) fn usual_bytes(self) -> usize {
        (self.bytes as u64 * USUAL_PERCENT / 100) as usize
    }

    /// Returns the usual share, or less if the process could otherwise need more than the available memory.
    pub(super) fn fitting_bytes(self, is_member: bool) -> usize {
        let variable_bytes = (self.bytes as u64).saturating_sub(fixed_bytes(is_member));
        let fitting_bytes = variable_bytes / RESIDENT_PERCENT * 100;
        let least_bytes = self.bytes as u64 * LEAST_PERCENT / 100;

        self.usual_bytes().min(fitting_bytes.max(least_bytes) as usize)
    }

    /// Returns a warning if the store can outgrow the available memory with this value of `memory.max`.
    pub fn warning(self, memory_max: Option<usize>, is_member: bool) -> Option<String> {
        let fits = |max: u64| resident_bytes_max(max, is_member) <= self.bytes as u64;
        let problem = match memory_max.map(|max| max as u64) {
            None if self.is_cgroup_limit => format!("memory.max is not set, but {self}"),
            Some(max) if !fits(max) => {
                let needed = ByteSize(resident_bytes_max(max, is_member));
                format!("memory.max is {} and the process can need {needed}, but {self}", ByteSize(max))
            }
            _ => return None,
        };

        let advice = if fits(self.fitting_bytes(is_member) as u64) {
            "Set memory.max = \"auto\", or start kvd with --max-memory auto"
        } else {
            "Give kvd more memory"
        };
        Some(format!("{problem}: the kernel may kill kvd when the store fills up. {advice}"))
    }
}

impl fmt::Display for AvailableMemory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let source = if self.is_cgroup_limit { "the cgroup's memory limit" } else { "the machine's memory" };
        write!(f, "{source} is {}", ByteSize(self.bytes as u64))
    }
}

/// Returns the lowest limit of the process's cgroup and its ancestors.
fn cgroup_limit(root: &Path) -> Option<usize> {
    let groups = text(&root.join("proc/self/cgroup"));
    let mounts = text(&root.join("proc/self/mountinfo"));

    let limit_in = |mount: Mount| {
        let group = groups.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
            (if mount.is_v2 { controllers.is_empty() } else { has_memory(controllers) }).then_some(Path::new(path))
        })?;

        // A container may have only its own part of the hierarchy mounted. A path with `..` is outside the cgroup namespace.
        if group.components().any(|component| component == Component::ParentDir) {
            return None;
        }
        let group = group.strip_prefix(&mount.top).ok()?;
        let point = root.join(mount.point.strip_prefix("/").ok()?);
        if mount.is_v2 {
            return group.ancestors().filter_map(|group| number(&point.join(group).join("memory.max"))).min();
        }

        // In cgroup v1, `hierarchical_memory_limit` also accounts for ancestor cgroups that are not mounted. Read the
        // limit files too, because some sandboxes provide only those.
        let inherited = field(&text(&point.join(group).join("memory.stat")), "hierarchical_memory_limit");
        let visible = group.ancestors().filter_map(|group| number(&point.join(group).join("memory.limit_in_bytes")));
        visible.chain(inherited).min()
    };

    mounts.lines().filter_map(Mount::parse).filter_map(limit_in).min()
}

/// A mounted cgroup hierarchy that can have the memory controller.
struct Mount {
    /// The cgroup that appears at the mount point.
    top: PathBuf,
    point: PathBuf,
    is_v2: bool,
}

impl Mount {
    /// Parses a line of mountinfo. Returns `None` for other file systems.
    fn parse(line: &str) -> Option<Mount> {
        let (mount, file_system) = line.split_once(" - ")?;
        let is_v2 = match file_system.split(' ').collect::<Vec<_>>()[..] {
            ["cgroup2", ..] => true,
            ["cgroup", _, options] if has_memory(options) => false,
            _ => return None,
        };

        // The names of systemd units can contain backslashes, which the kernel escapes in mountinfo but not in
        // /proc/self/cgroup.
        let unescape = |path: &str| path.replace("\\040", " ").replace("\\011", "\t").replace("\\134", "\\").into();
        let mut paths = mount.split(' ').skip(3).map(unescape);
        Some(Mount { top: paths.next()?, point: paths.next()?, is_v2 })
    }
}

fn has_memory(list: &str) -> bool {
    list.split(',').any(|name| name == "memory")
}

/// Reads a file, or returns an empty string on error. Decoding is lossy because unrelated mounts may have non-UTF-8
/// names.
fn text(path: &Path) -> String {
    String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned()
}

fn number(path: &Path) -> Option<usize> {
    text(path).trim().parse().ok()
}

/// Returns the number after `name` in a file with one statistic on each line.
fn field(text: &str, name: &str) -> Option<usize> {
    text.lines().find_map(|line| {
        let mut words = line.split_whitespace();
        words.next().filter(|word| *word == name).and(words.next())?.parse().ok()
    })
}

#[cfg(test)]
mod tests;
