//! A user who runs shell lines against a server, optionally with tokens.

use std::process::{Command, Stdio};

use kvd_testkit::{Server, TerminalSession, binary};
use serde_json::Value;
use tempfile::TempDir;

/// Runs shell lines with a private home directory.
pub(crate) struct User {
    url: String,
    home: TempDir,
}

impl User {
    pub(crate) fn at(url: String) -> User {
        User { url, home: tempfile::tempdir().unwrap() }
    }

    /// Starts a server that requires tokens. The file `admin` in the user's home has an admin token. The user is logged in
    /// with a token that `permissions`, which are flags of `kvd token create`, describe.
    pub(crate) fn with_token(permissions: &str) -> (Server, User) {
        let mut user = User::at(String::new());
        let config = user.home.path().join("server.toml");
        std::fs::write(&config, format!("security.tokens = '{}/tokens.toml'", user.home.path().display())).unwrap();
        let create = "KVD_CONFIG=$HOME/server.toml kvd token create --data-dir $HOME/unused";
        user.ok(&format!("{create} ops --admin > admin && {create} app {permissions} > app"));

        let server = Server::start_with(&["--config", config.to_str().unwrap()]);
        user.url = server.url();
        user.ok("kvcli login $KVD_URL < app");
        (server, user)
    }

    fn command(&self, line: &str) -> Command {
        let path = format!("{}:/usr/bin:/bin", binary("kvcli").parent().unwrap().display());
        let mut shell = Command::new("sh");
        shell.args(["-c", line]).current_dir(&self.home).env_clear().env("PATH", path).env("HOME", self.home.path());
        shell.env("KVD_URL", &self.url).env("KVD_CONFIG", "/dev/null").env("NO_COLOR", "1").env("TERM", "xterm");
        shell
    }

    pub(crate) fn on_terminal(&self, line: &str) -> TerminalSession {
        TerminalSession::start(self.command(line))
    }

    /// Checks the exit code, and returns standard output followed by standard error.
    #[track_caller]
    pub(crate) fn run(&self, line: &str, code: i32) -> String {
        let output = self.command(line).stdin(Stdio::null()).output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(output.status.code(), Some(code), "{line}: {text}");
        text
    }

    #[track_caller]
    pub(crate) fn ok(&self, line: &str) -> String {
        self.run(line, 0)
    }

    #[track_caller]
    pub(crate) fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.ok(&format!("{line} --json --quiet"))).unwrap()
    }
}
