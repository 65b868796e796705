//! The arguments and help texts of `copy`, `rename` and `edit`.

use clap::Args;

use crate::words::{OneKeyWords, TwoKeyWords};

/// Copy a key, or all keys with a prefix, with content type and expiry
///
/// The copy of one key is atomic. With partitions, a collection can be copied only within its partition.
///
/// If NEW_KEY exists and --force is not given, nothing changes and the exit
/// code is 5. If KEY does not exist, the exit code is 1.
///
/// With --prefix, the copy is not atomic. It reads the keys at one revision, as `export` does, and writes them in batches,
/// as `import` does. Without --force, it copies the keys that are new, skips the others, and then exits with 5.
#[derive(Debug, Args)]
#[command(
    override_usage = "kvcli copy [OPTIONS] KEY NEW_KEY\n       kvcli copy [OPTIONS] --prefix PREFIX NEW_PREFIX",
    after_help = "\
Examples:
  kvcli copy config config.bak
  kvcli copy config.bak config --force
  kvcli copy -k 'a,b' -k 'c,d'
  kvcli copy --prefix staging/ prod/ --dry-run"
)]
pub(crate) struct CopyKey {
    #[command(flatten)]
    pub(crate) arguments: TwoKeys,

    /// Treat both names as prefixes, and copy all keys that start with the first one
    #[arg(long, group = "many")]
    prefix: bool,

    /// Copy all keys in the database, and put the one name before each of them
    #[arg(long, group = "many")]
    pub(crate) all: bool,

    /// Print the keys that --prefix or --all selects with their new names, and change nothing
    #[arg(long, requires = "many")]
    pub(crate) dry_run: bool,
}

impl CopyKey {
    pub(crate) fn has_many(&self) -> bool {
        self.all || self.prefix
    }
}

/// Rename a key, keeping its content type and expiry
///
/// The rename is atomic. With partitions, a collection can be renamed only within its partition.
///
/// If NEW_KEY exists and --force is not given, nothing changes and the
/// exit code is 5. If KEY does not exist, the exit code is 1.
#[derive(Debug, Args)]
#[command(
    override_usage = "kvcli rename [OPTIONS] KEY NEW_KEY",
    after_help = "\
Examples:
  kvcli rename draft published
  kvcli rename draft published --force"
)]
pub(crate) struct RenameKey {
    #[command(flatten)]
    pub(crate) arguments: TwoKeys,
}

#[derive(Debug, Args)]
pub(crate) struct TwoKeys {
    #[command(flatten)]
    pub(crate) words: TwoKeyWords,

    /// Overwrite NEW_KEY if it exists
    #[arg(short, long, aliases = ["overwrite", "replace"])]
    pub(crate) force: bool,
}

/// Edit a value in $VISUAL or $EDITOR
///
/// The key keeps its content type and expiry, and a missing key is created. The text is stored only if the key has not
/// changed since the editor opened; otherwise the exit code is 5. Whenever the text cannot be stored, it stays in a
/// file, and kvcli prints the command that stores it.
///
/// kvcli removes the final newline that editors add. The newline is kept if the old value ended with one, or if the key
/// is new and the text has several lines.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  kvcli edit config.json
  EDITOR='code --wait' kvcli edit config.json")]
pub(crate) struct Edit {
    #[command(flatten)]
    pub(crate) words: OneKeyWords,
}
