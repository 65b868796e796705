//! Tests limit detection against directory trees that imitate hosts and containers with cgroups v1 and v2.

use super::*;

const MACHINE: usize = 1_000_000;
const GROUPS: &str = "proc/self/cgroup";
const MOUNTS: &str = "proc/self/mountinfo";
const V2: &str = "21 1 8:1 / / rw - ext4 /dev/sda1 rw\n30 21 0:26 / /cg rw shared:4 - cgroup2 cgroup2 rw,nsdelegate\n";
const HYBRID: &str = "31 21 0:27 / /cg/cpu rw - cgroup cgroup rw,cpu\n32 21 0:28 / /cg/mem rw - cgroup cgroup rw,memory\n\
                      33 21 0:29 / /cg/unified rw - cgroup2 cgroup2 rw\n";
const DOCKER_V1: &str = "32 21 0:28 /docker/a\\134x2db\\040c /cg/mem ro master:9 - cgroup cgroup rw,cpuset,memory\n";
const UNLIMITED_V1: &str = "9223372036854771712\n";

fn read(files: &[(&str, &str)]) -> AvailableMemory {
    let root = tempfile::tempdir().unwrap();
    for (name, content) in files {
        let path = root.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }
    AvailableMemory::read(root.path(), MACHINE)
}

fn cgroup(bytes: usize) -> AvailableMemory {
    AvailableMemory { bytes, is_cgroup_limit: true }
}

fn machine(bytes: usize) -> AvailableMemory {
    AvailableMemory { bytes, is_cgroup_limit: false }
}

#[test]
fn cgroup_v2_uses_the_lowest_ancestor_limit() {
    let limits = |group, leaf_limit, parent_limit| {
        let leaf = ("cg/pod/a:b/memory.max", leaf_limit);
        let parent = ("cg/pod/memory.max", parent_limit);
        read(&[(MOUNTS, V2), (GROUPS, group), leaf, parent, ("cg/other/memory.max", "1\n")])
    };

    assert_eq!(limits("0::/pod/a:b\n", "500\n", "700\n"), cgroup(500));
    assert_eq!(limits("0::/pod/a:b\n", "900\n", "700\n"), cgroup(700));
    assert_eq!(limits("0::/pod/a:b\n", "max\n", "700\n"), cgroup(700));
    assert_eq!(limits("0::/pod/a:b\n", "max\n", "max\n"), machine(MACHINE));
    assert_eq!(limits("0::/pod/a:b\n", "2000000\n", "max\n"), machine(MACHINE));
    assert_eq!(limits("0::/../cg/other\n", "max\n", "max\n"), machine(MACHINE));

    let namespace = [(MOUNTS, V2), (GROUPS, "0::/\n"), ("cg/memory.max", "300\n")];
    assert_eq!(read(&namespace), cgroup(300));
}

#[test]
fn cgroup_v1_uses_the_lowest_ancestor_limit() {
    let host = |parent_limit| {
        let leaf = ("cg/mem/a/b/memory.limit_in_bytes", UNLIMITED_V1);
        let parent = ("cg/mem/a/memory.limit_in_bytes", parent_limit);
        read(&[(MOUNTS, HYBRID), (GROUPS, "5:cpu:/c\n4:memory:/a/b\n0::/\n"), leaf, parent])
    };
    assert_eq!((host("700\n"), host(UNLIMITED_V1)), (cgroup(700), machine(MACHINE)));

    let container = |stat| {
        let groups = (GROUPS, "4:cpuset,memory:/docker/a\\x2db c\n");
        read(&[(MOUNTS, DOCKER_V1), groups, ("cg/mem/memory.limit_in_bytes", "500\n"), ("cg/mem/memory.stat", stat)])
    };
    assert_eq!(container(""), cgroup(500));
    assert_eq!(container("rss 1\nhierarchical_memory_limit 400\nhierarchical_memsw_limit 800\n"), cgroup(400));
}

#[test]
fn machine_memory_is_used_without_a_cgroup() {
    assert_eq!(read(&[]), machine(MACHINE));
    assert_eq!(read(&[("proc/meminfo", "MemTotal:     100 kB\nMemFree: 1 kB\n")]), machine(102_400));
}

#[test]
fn truncated_files_never_yield_the_limit_of_another_cgroup() {
    let groups = "4:memory:/a\n0::/a\n";
    let cuts = (0..=HYBRID.len()).map(|end| (&HYBRID[..end], groups));
    for (mounts, groups) in cuts.chain((0..=groups.len()).map(|end| (HYBRID, &groups[..end]))) {
        let leaf = ("cg/mem/a/memory.limit_in_bytes", "500");
        let other = ("cg/cpu/a/memory.limit_in_bytes", "1");
        let found = read(&[(MOUNTS, mounts), (GROUPS, groups), leaf, other]);
        assert!([cgroup(500), machine(MACHINE)].contains(&found), "{mounts:?} {groups:?}: {found:?}");
    }
}

#[test]
fn a_percentage_is_above_0_and_at_most_100() {
    let shares = ["75%", "87.5%", "100%", " 1 % "].map(|text| cgroup(1_000).share(text));
    assert_eq!(shares, [750, 875, 1_000, 10].map(Some));

    for text in ["0%", "-5%", "100.1%", "%", "75", "75%%", "NaN%", "inf%", "7,5%", "1GiB%"] {
        assert_eq!(cgroup(1_000).share(text), None, "{text}");
    }
}

#[test]
fn missing_or_excessive_limit_causes_a_warning() {
    let container = cgroup(512 << 20);
    let host = machine(8 << 30);

    let missing = container.warning(None, false).unwrap();
    assert!(missing.starts_with("memory.max is not set, but the cgroup's memory limit is 512.0 MiB"), "{missing}");
    assert_eq!(host.warning(None, false), None);

    let warning = |available: AvailableMemory, share, is_member| available.warning(available.share(share), is_member);
    assert_eq!(warning(host, "86%", false), None);
    assert!(warning(host, "87%", false).unwrap().ends_with("--max-memory auto"));
    assert!(warning(container, "75%", true).unwrap().ends_with("--max-memory auto"));
    assert_eq!(warning(container, "65%", true), None);
    assert_eq!(warning(cgroup(1 << 30), "75%", true), None, "the defaults of the chart and of Compose must fit");
}

#[test]
fn the_automatic_limit_fits_the_container() {
    let cases = [(256, false, 166), (512, false, 384), (256, true, 111), (512, true, 333), (1024, true, 768)];

    for (container_mib, is_member, expected_mib) in cases {
        let container = cgroup(container_mib << 20);
        let limit = container.fitting_bytes(is_member);

        assert_eq!(limit >> 20, expected_mib, "{container_mib} MiB");
        assert_eq!(container.warning(Some(limit), is_member), None, "{container_mib} MiB");
    }

    let tiny = cgroup(100 << 20);
    let limit = tiny.fitting_bytes(true);
    assert_eq!(limit, 10 << 20);
    assert!(tiny.warning(Some(limit), true).unwrap().ends_with("Give kvd more memory"));
}
