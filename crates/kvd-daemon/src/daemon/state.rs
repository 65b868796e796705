//! Determines from an instance's files whether its server is running, killed or absent, and explains that to the user.

use std::fs;
use std::path::Path;

use kvd_config::{Address, in_memory_dir};
use kvd_files::quoted;
use kvd_journal::{Error, RealDisk};
use rustix::process::Pid;

use super::ready::IN_MEMORY;
use super::running::{holder, ready_servers};
use super::{Instance, Launch, Ready};

impl Instance {
    /// Returns the first instance number that an in-memory server may use. Skips an instance that belongs to a
    /// persistent server, even a killed one, so that its files remain available to `kvd restart`.
    pub(crate) fn skip_persistent(self) -> Instance {
        match Ready::read(&self) {
            Ok(Some(ready)) if ready.policy != IN_MEMORY => self.next(),
            _ => self,
        }
    }

    /// Returns whether this instance is an in-memory server.
    pub(super) fn is_in_memory(&self) -> bool {
        match Ready::read(self) {
            Ok(Some(ready)) => ready.policy == IN_MEMORY,
            // Without a ready file, assume that the first instance is a persistent server still loading, if the
            // directory has data.
            _ => self.number() > 1 || !kvd_store::has_data(self.dir()),
        }
    }

    /// Returns the message that no server is running in this directory, with a hint on how to find other servers.
    pub(super) fn not_running_message(&self) -> String {
        let nearby = holder(&Instance::new(Path::new("data")));
        let in_memory =
            in_memory_dir().ok().filter(|dir| dir != self.dir()).map(|dir| list_running(&Instance::all_in(&dir)));
        let beside = list_running(&Instance::all_in(self.dir())).unwrap_or_default();
        let beside = if beside.is_empty() {
            beside
        } else {
            format!(
                "other servers are running there; select one \
             with:\n{beside}"
            )
        };

        let hint = match (nearby, in_memory) {
            _ if self.recorded_launch().is_some() => {
                let killed =
                    format!("it was killed: run `kvd restart {}` to start it with the same settings", self.flags());
                [killed, beside].join("\n").trim_end().to_owned()
            }
            _ if !beside.is_empty() => beside,
            (Ok(Some(pid)), _) => {
                let pid = pid.as_raw_nonzero();
                format!("another server (pid {pid}) is running with ./data; select it with --data-dir ./data")
            }
            (_, Some(Ok(servers))) if !servers.is_empty() => {
                format!("in-memory servers are running; select one with:\n{servers}")
            }
            _ => "to select another server, pass the --data-dir or --config that it was started with, or its \
                 --listen address"
                .to_owned(),
        };

        format!("kvd is not running with the data directory {}\n{hint}", self.dir().display())
    }

    /// Returns the launch parameters that a background server left in this instance's ready file, for restarting it
    /// after it was killed.
    pub(super) fn recorded_launch(&self) -> Option<Launch> {
        Ready::read(self).ok()?.filter(|ready| self.has_same_dir(ready))?.launch
    }

    /// Returns whether the server was started with this directory. This is false if the directory was moved since.
    pub(super) fn has_same_dir(&self, ready: &Ready) -> bool {
        fs::canonicalize(&ready.data_dir).ok() == fs::canonicalize(self.dir()).ok()
    }

    /// Returns whether both the pid file and the journal are gone, for example because the directory was deleted.
    pub(super) fn is_emptied(&self) -> bool {
        !self.pid_file().exists() && !kvd_store::has_data(self.dir())
    }

    /// Returns the name of a missing or damaged file that the next start needs, if any. The running server still has
    /// the data in memory.
    pub(super) fn lost_file(&self) -> Option<String> {
        // A server that is still starting may not have created its files yet.
        Ready::of_persistent(self)?;
        // A node that has left its cluster has set its files aside.
        if kvd_store::is_rejoining(self.dir()) {
            return None;
        }
        match kvd_journal::check_files(&RealDisk::open(self.dir()).ok()?) {
            Err(Error::Missing { file, .. } | Error::Damaged { file, .. }) => Some(file),
            // Leave other errors for the server to report.
            _ => None,
        }
    }

    /// Returns the message for a server that holds the lock: it is running, still starting, or its files were deleted.
    pub(super) fn running_message(&self, pid: Pid) -> String {
        let dir = self.dir().display();
        let flags = self.flags();
        let pid = pid.as_raw_nonzero();
        if self.is_emptied() {
            return format!(
                "kvd is running (pid {pid}), but its files were removed from {dir}, so the data exists only in \
                 memory and is lost when it stops. {}; stop it with `kvd stop --force {flags}`",
                self.export_hint()
            );
        }

        let (state, or_else) = if self.ready_file().exists() {
            ("already running", "")
        } else {
            ("starting", ", or its kvd.ready file was removed")
        };
        format!("kvd is {state} with the data directory {dir} (pid {pid}){or_else}; stop it with `kvd stop {flags}`")
    }

    /// Returns the command-line flags that select this server.
    pub(super) fn flags(&self) -> String {
        let flags = format!("--data-dir {}", quoted(self.dir()));
        let is_alone = self.number() == 1 && Instance::all_in(self.dir()).len() == 1;
        let address = Ready::read(self).ok().flatten().and_then(|ready| ready.listen.into_iter().next());
        match address {
            Some(address) if !is_alone => format!("{flags} --listen {}", quoted(Path::new(&address.to_string()))),
            _ => flags,
        }
    }

    /// Returns a hint with the command that exports the running server's data.
    pub(super) fn export_hint(&self) -> String {
        let url = Ready::read(self).ok().flatten().map_or("ITS-URL".to_owned(), |ready| ready.url());
        format!(
            "Save the data with `kvcli --url {url} export --db all -f FILE` so that you can import it into a \
             new store"
        )
    }
}

/// If another kvd server is listening on `address`, returns a hint that identifies that server and shows how to stop
/// it.
pub(crate) fn address_conflict_hint(address: &Address) -> Option<String> {
    // Compare network namespaces, because a server in another container can use the same address without a conflict.
    let network = |process: &str| fs::read_link(kvd_platform::kernel_path(format!("/proc/{process}/ns/net"))?).ok();
    let is_same = |other: &Address| other == address || other.tcp().is_some_and(|other| Some(other) == address.tcp());
    let (instance, Ready { pid, .. }) = ready_servers().find(|(_, ready)| {
        ready.addresses().any(is_same)
            && ready.pid != std::process::id()
            && network(&ready.pid.to_string()) == network("self")
    })?;

    let shown = instance.dir().display();
    let flags = instance.flags();
    Some(format!(
        "{address} is in use by the kvd with the data directory {shown} (pid {pid}): stop it with `kvd \
         stop {flags}`"
    ))
}

/// Lists the running servers, one per line, each with the flag that selects it.
pub(super) fn list_running(instances: &[Instance]) -> anyhow::Result<String> {
    let lines = running(instances)?.into_iter().map(|(instance, pid)| line(&instance, Some(pid)));
    Ok(lines.collect::<anyhow::Result<Vec<String>>>()?.join("\n"))
}

pub(super) fn line(instance: &Instance, pid: Option<Pid>) -> anyhow::Result<String> {
    let state = pid.map_or("was killed".to_owned(), |pid| format!("pid {}", pid.as_raw_nonzero()));
    let address = Ready::read(instance)?.and_then(|ready| ready.listen.into_iter().next());
    Ok(match address {
        // `--listen` alone finds only running servers. A killed one also needs `--in-memory` to locate its directory.
        Some(address) if pid.is_none() && instance.is_in_memory() => {
            format!("  --in-memory --listen {address}  ({state})")
        }
        Some(address) => format!("  --listen {address}  ({state})"),
        None => format!("  {state}, not ready yet"),
    })
}

pub(super) fn running(instances: &[Instance]) -> anyhow::Result<Vec<(Instance, Pid)>> {
    let held = |instance: &Instance| Ok(holder(instance)?.map(|pid| (instance.clone(), pid)));
    instances.iter().filter_map(|instance| held(instance).transpose()).collect()
}
