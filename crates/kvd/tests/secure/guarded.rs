//! A test server that requires tokens, with helpers for running commands and sending requests.

use std::fs;
use std::path::PathBuf;
use std::process::{Output, Stdio};

use kvd_testkit::{Launch, RawConnection, RawResponse, RespConnection, Server};
use serde_json::Value;

pub(crate) struct AuthServer {
    pub(crate) server: Server,
    /// The directory with kvd.toml, tokens.toml and any files that commands create.
    pub(crate) dir: tempfile::TempDir,
    /// The secret of the admin token `ops`.
    pub(crate) admin: String,
}

impl AuthServer {
    /// Starts a server with `settings` appended to kvd.toml, and with the flags `args`.
    pub(crate) fn start(settings: &str, args: &[&str]) -> AuthServer {
        AuthServer::start_in(tempfile::tempdir().unwrap(), settings, args)
    }

    /// Starts a server like `start`, but in an existing directory.
    pub(crate) fn start_in(dir: tempfile::TempDir, settings: &str, args: &[&str]) -> AuthServer {
        let tokens = dir.path().join("tokens.toml");
        let settings = format!("security.tokens = '{}'\n{settings}", tokens.display());
        fs::write(dir.path().join("kvd.toml"), settings).unwrap();

        let launch = Launch { env: vec![variable(&dir)], ..Launch::with(args) };
        // Without `--data-dir`, root's command would add the token to a server that runs in the machine's default directory.
        let output = command(&dir, &launch, "kvd", &["token", "create", "ops", "--admin", "--data-dir", "unused"]);
        assert!(output.status.success(), "{output:?}");
        let admin = String::from_utf8(output.stdout).unwrap().trim().to_owned();

        AuthServer { server: Server::launched(launch), dir, admin }
    }

    /// Runs `kvd` or `kvcli` with the server's configuration.
    pub(crate) fn run(&self, program: &str, args: &[&str]) -> Output {
        command(&self.dir, self.server.launch(), program, args)
    }

    /// Runs `kvcli` with `secret` as its token.
    pub(crate) fn run_as(&self, secret: &str, args: &[&str]) -> Output {
        let mut command = self.server.launch().command("kvcli");
        command.env("HOME", self.dir.path()).env("KVD_TOKEN", secret).current_dir(self.dir.path());
        command.args(["--url", &self.server.url()]).args(args).output().unwrap()
    }

    /// Runs `kvd token` for this server and returns its output.
    pub(crate) fn token(&self, args: &[&str]) -> String {
        let data = self.server.data_dir();
        let output = self.run("kvd", &[&["token"], args, &["--data-dir", data.to_str().unwrap()]].concat());
        assert!(output.status.success(), "{args:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    /// Sends a request with `authorization` as its `Authorization` header, which is omitted if empty.
    pub(crate) fn request(&self, authorization: &str, line: &str, body: &str) -> RawResponse {
        let mut connection = RawConnection::open(self.server.address());
        self.request_on(&mut connection, authorization, line, body)
    }

    pub(crate) fn request_on(
        &self,
        connection: &mut RawConnection,
        authorization: &str,
        line: &str,
        body: &str,
    ) -> RawResponse {
        let authorization =
            if authorization.is_empty() { String::new() } else { format!("Authorization: {authorization}\r\n") };
        let length = if body.is_empty() { String::new() } else { format!("Content-Length: {}\r\n", body.len()) };
        connection.send(format!("{line} HTTP/1.1\r\nHost: localhost\r\n{authorization}{length}\r\n{body}").as_bytes());
        connection.read_response()
    }

    /// Opens a RESP connection and authenticates it with `secret`.
    pub(crate) fn resp(&self, secret: &str) -> RespConnection {
        let mut connection = RespConnection::open(self.server.resp_address());
        assert_eq!(connection.run_line(&format!("AUTH {secret}")), "OK");
        connection
    }

    /// Returns the parsed contents of `kvd.ready`.
    pub(crate) fn ready(&self) -> Value {
        serde_json::from_slice(&fs::read(self.server.data_dir().join("kvd.ready")).unwrap()).unwrap()
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }
}

fn variable(dir: &tempfile::TempDir) -> (String, String) {
    ("KVD_CONFIG".to_owned(), dir.path().join("kvd.toml").to_str().unwrap().to_owned())
}

fn command(dir: &tempfile::TempDir, launch: &Launch, program: &str, args: &[&str]) -> Output {
    let mut command = launch.command(program);
    command.env("HOME", dir.path()).env_remove("XDG_CONFIG_HOME").current_dir(dir.path());
    command.args(args).stdin(Stdio::null()).output().unwrap()
}

pub(crate) fn bearer(secret: &str) -> String {
    format!("Bearer {secret}")
}
