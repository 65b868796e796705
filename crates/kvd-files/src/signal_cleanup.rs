//! Removes incomplete files and restores the terminal when SIGINT, SIGTERM or SIGHUP arrives, then runs the signal's
//! default action.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use signal_hook::low_level::emulate_default_handler;

use kvd_platform::is_signal_ignored;

/// A guard that registers a path for removal on a fatal signal. Dropping it unregisters the path without removing it.
#[derive(Debug)]
pub struct SignalCleanup {
    path: PathBuf,
}

/// A function that removes a registered path.
pub(crate) type Remove = fn(&Path) -> io::Result<()>;

/// The paths to remove on a fatal signal.
struct Registry {
    /// Whether the signal thread has been started, or the program handles all signals itself.
    is_watched: bool,
    paths: Vec<(PathBuf, Remove)>,
    restore_terminal: Option<fn()>,
}

static REGISTRY: Mutex<Registry> =
    Mutex::new(Registry { is_watched: false, paths: Vec::new(), restore_terminal: None });

/// Limits signal cleanup to SIGTERM and SIGHUP, for programs that handle Ctrl-C themselves. Must be called before any
/// path is registered.
pub fn skip_cleanup_on_sigint() -> io::Result<()> {
    registry().watch(&[SIGTERM, SIGHUP])
}

/// Turns signal cleanup off, for a server that shuts down gracefully. Otherwise, after the first file is written, a signal would
/// end the process at once. Must be called before any path is registered.
pub fn skip_cleanup_on_signals() {
    registry().is_watched = true;
}

/// Makes a fatal signal call `restore` before the process ends. `restore` runs on an ordinary thread, and must do nothing
/// if the terminal is already in its original state.
pub fn restore_terminal_on_signal(restore: fn()) -> io::Result<()> {
    let mut registry = registry();
    registry.restore_terminal = Some(restore);
    registry.watch(&[SIGINT, SIGTERM, SIGHUP])
}

impl SignalCleanup {
    /// Registers the files in `directory` for removal on a fatal signal. The directory itself is kept.
    pub fn files_in(directory: &Path) -> io::Result<SignalCleanup> {
        let remove = |directory: &Path| fs::read_dir(directory)?.try_for_each(|entry| fs::remove_file(entry?.path()));
        let ((), unfinished) = SignalCleanup::create(remove, || Ok(((), directory.to_owned())))?;
        Ok(unfinished)
    }

    /// Calls `make` to create a file or directory, and registers the path that it returns. The registry lock is held
    /// throughout, so signal cleanup cannot run between the two steps.
    pub(crate) fn create<T>(
        remove: Remove,
        make: impl FnOnce() -> io::Result<(T, PathBuf)>,
    ) -> io::Result<(T, SignalCleanup)> {
        let mut registry = registry();
        registry.watch(&[SIGINT, SIGTERM, SIGHUP])?;
        let (created, path) = make()?;
        registry.paths.push((path.clone(), remove));
        Ok((created, SignalCleanup { path }))
    }
}

impl Drop for SignalCleanup {
    fn drop(&mut self) {
        registry().paths.retain(|(path, _)| *path != self.path);
    }
}

fn registry() -> MutexGuard<'static, Registry> {
    // A panic cannot leave the path list inconsistent, so poisoning is ignored.
    REGISTRY.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Registry {
    /// Starts the signal thread on the first call; later calls have no effect. The thread runs until the process exits,
    /// because removing a handler would not restore the default action.
    fn watch(&mut self, fatal_signals: &[i32]) -> io::Result<()> {
        if self.is_watched {
            return Ok(());
        }

        // Do not handle signals that the process ignores, or `nohup` would stop working.
        let mut signals = Signals::new(fatal_signals.iter().filter(|signal| !is_signal_ignored(**signal)))?;
        let wait = move || {
            if let Some(signal) = signals.forever().next() {
                let registry = registry();
                // The process is terminating, so errors cannot be reported.
                for (path, remove) in &registry.paths {
                    drop(remove(path));
                }
                if let Some(restore) = registry.restore_terminal {
                    restore();
                }
                drop(emulate_default_handler(signal));
            }
        };

        thread::Builder::new().name("signals".into()).spawn(wait)?;
        self.is_watched = true;
        Ok(())
    }
}
