//! Resolves the server URL, the database and the transaction for a command.
//!
//! The URL comes from the first of these that is set: `--url` or `--profile`, `KVD_URL`, `KVD_PROFILE`, the `listen`
//! setting in `KVD_CONFIG` or ./kvd.toml, the profile `default`, kvd's other configuration files, and the default URL.
//! An unreadable or invalid file is an error and is not skipped.

use std::ffi::OsString;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use kvd_files::expand;
use kvd_rest::database::Selection;
use serde::Deserialize;

use crate::exit::{Exit, Failure};
use crate::flags::Global;
use crate::input::read_utf8;
use crate::profile::{self, DEFAULT, Profile};
use crate::urls::{UNIX, are_among, each, normalize, normalize_with};

const DEFAULT_URL: &str = "http://127.0.0.1:7480";
const TLS: &str = "tls:";
const HINT: &str = "specify the server with --url or KVD_URL";

/// The settings of kvd.toml that kvcli reads. All others are ignored.
#[derive(Debug, Default, Deserialize)]
struct Config {
    #[serde(default)]
    server: Server,
}

#[derive(Debug, Default, Deserialize)]
struct Server {
    listen: Option<Listen>,
}

#[derive(Debug, Deserialize)]
#[serde(untagged)]
enum Listen {
    One(String),
    Many(Vec<String>),
}

#[derive(Debug)]
pub(crate) struct ResolvedServer {
    /// One URL, or several separated by commas.
    pub(crate) url: String,
    pub(crate) profile: Option<Profile>,
}

/// Resolves the server URL and profile. `variable` reads an environment variable, so that tests can supply their own.
pub(crate) fn find(global: &Global, variable: impl Fn(&str) -> Option<OsString>) -> Result<ResolvedServer, Failure> {
    let mut server = find_with_saved_profile(global, variable)?;
    if let Some(path) = &global.cacert {
        server.profile.get_or_insert_default().cacert = Some(expand(path)?);
    }
    Ok(server)
}

/// Returns the scheme of an address that has none.
pub(crate) fn default_scheme(global: &Global) -> &'static str {
    if global.cacert.is_some() { "https" } else { "http" }
}

fn find_with_saved_profile(
    global: &Global,
    variable: impl Fn(&str) -> Option<OsString>,
) -> Result<ResolvedServer, Failure> {
    let set = |name: &str| variable(name).filter(|value| !value.is_empty());
    let profiles = config_directory(set).map(|directory| directory.join("cli.toml"));
    let profile = match (&global.url, &global.profile, set("KVD_URL"), set("KVD_PROFILE")) {
        (Some(_), ..) | (None, None, Some(_), _) => None,
        (None, Some(name), ..) => Some(of_profile(profiles.as_deref(), name)?),
        (None, None, None, Some(name)) => Some(of_profile(profiles.as_deref(), &name.to_string_lossy())?),
        // `KVD_CONFIG` and ./kvd.toml take precedence over the default profile.
        (None, None, None, None) if set("KVD_CONFIG").is_some() || Path::new("kvd.toml").exists() => None,
        (None, None, None, None) => match &profiles {
            Some(path) => profile::find(path, |name, _| name == DEFAULT)?,
            None => None,
        },
    };
    if let Some(profile) = profile {
        return Ok(ResolvedServer { url: url(&profile.url)?, profile: Some(profile) });
    }

    let written = as_written(global, set)?;
    let url = url(&normalize_with(&written, default_scheme(global)))?;
    // A profile's saved credentials are used only if the profile lists every address in the URL. If the profile file is
    // missing or invalid, the URL is used without credentials.
    let login_for = |url: &str| {
        let profile = profile::find(profiles.as_deref()?, |_, profile| are_among(url, &profile.url)).ok().flatten()?;
        // Ignore the profile's default database, because several profiles with different databases may match this URL.
        Some(ResolvedServer { url: url.to_owned(), profile: Some(Profile { db: None, ..profile }) })
    };

    // An address without a scheme uses https if a saved login for that address does.
    let found = login_for(&url).or_else(|| login_for(&normalize_with(&written, "https")));
    Ok(found.unwrap_or(ResolvedServer { url, profile: None }))
}

fn url(written: &str) -> Result<String, Failure> {
    let urls = normalize(written);
    let urls: Result<Vec<_>, _> = each(&urls).map(expand_socket_tilde).collect();
    Ok(urls?.join(","))
}

fn expand_socket_tilde(url: &str) -> Result<String, Failure> {
    let socket = url.strip_prefix(UNIX).map(|path| path.strip_prefix("//").unwrap_or(path));
    match socket.filter(|path| path.starts_with('~')) {
        Some(path) => Ok(format!("{UNIX}//{}", expand(Path::new(path))?.display())),
        None => Ok(url.to_owned()),
    }
}

fn as_written(global: &Global, set: impl Fn(&str) -> Option<OsString>) -> Result<String, Failure> {
    if let Some(url) = &global.url {
        return Ok(url.clone());
    }
    if let Some(url) = set("KVD_URL") {
        return url.into_string().map_err(|_| {
            Failure::usage("KVD_URL is not valid UTF-8").hint(
                "use the form \
             http://HOST:PORT",
            )
        });
    }

    if let Some(path) = set("KVD_CONFIG") {
        let path = expand(Path::new(&path))?;
        return from_file(&path)?.ok_or_else(|| {
            Failure::new(Exit::Usage, anyhow::anyhow!("{}, named by KVD_CONFIG, does not exist", path.display()))
                .hint(HINT)
        });
    }
    for path in default_config_paths(set) {
        if let Some(url) = from_file(&path)? {
            return Ok(url);
        }
    }
    Ok(DEFAULT_URL.to_owned())
}

/// Returns the database selected by `--db`, `KVD_DB` or the profile, if any.
pub(crate) fn database(
    global: &Global,
    profile: Option<&Profile>,
    variable: impl Fn(&str) -> Option<OsString>,
) -> Result<Option<Selection>, Failure> {
    let (source, text) = match (global.db, variable("KVD_DB"), profile.and_then(|profile| profile.db)) {
        // An empty `KVD_DB` is an error, so that a script with an unset variable does not use database 0 by accident.
        (None, Some(text), _) => ("KVD_DB", text.to_string_lossy().into_owned()),
        (None, None, Some(number)) => ("the profile's `db` setting in cli.toml", number.to_string()),
        (flag, ..) => return Ok(flag),
    };
    text.parse().map(Some).map_err(|reason| Failure::usage(format!("{source} is {text:?}, but {reason}")))
}

/// Returns the transaction ID from `--tx` or `KVD_TX`, if any.
pub(crate) fn transaction(
    flag: Option<&str>,
    variable: impl Fn(&str) -> Option<OsString>,
) -> Result<Option<String>, Failure> {
    if let Some(id) = flag {
        return Ok(Some(id.to_owned()));
    }
    match variable("KVD_TX") {
        None => Ok(None),
        // An empty ID usually means that `tx begin` failed. The command must not run outside the intended transaction.
        Some(id) if id.is_empty() => Err(Failure::usage("KVD_TX is set but empty: no transaction was started")
            .hint("unset KVD_TX to run without a transaction, or start one: export KVD_TX=$(kvcli tx begin)")),
        Some(id) => id.into_string().map(Some).map_err(|_| Failure::usage("KVD_TX is not valid UTF-8")),
    }
}

/// Returns the user's configuration directory for kvd and kvcli.
pub(crate) fn config_directory(variable: impl Fn(&str) -> Option<OsString>) -> Option<PathBuf> {
    let directory = variable("XDG_CONFIG_HOME")
        .map(PathBuf::from)
        .filter(|path| path.is_absolute())
        .or_else(|| variable("HOME").map(|home| Path::new(&home).join(".config")));
    directory.map(|directory| directory.join("kvd"))
}

fn of_profile(profiles: Option<&Path>, name: &str) -> Result<Profile, Failure> {
    let path = profiles
        .ok_or_else(|| Failure::usage("profiles are in ~/.config/kvd/cli.toml, but HOME is not set").hint(HINT))?;
    profile::named(path, name)
}

/// Returns kvd's default configuration file paths, in search order.
fn default_config_paths(variable: impl Fn(&str) -> Option<OsString>) -> Vec<PathBuf> {
    let user_config = config_directory(variable).map(|directory| directory.join("kvd.toml"));
    [PathBuf::from("kvd.toml")].into_iter().chain(user_config).chain([PathBuf::from("/etc/kvd/kvd.toml")]).collect()
}

/// Returns the server URL derived from a configuration file, or `None` if the file does not exist.
fn from_file(path: &Path) -> Result<Option<String>, Failure> {
    let text = match read_utf8(path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => {
            return Err(Failure::new(
                Exit::Usage,
                anyhow::Error::new(error).context(format!("cannot read {}", path.display())),
            )
            .hint(HINT));
        }
    };
    let url = parse(&text).with_context(|| format!("cannot use {}", path.display()));
    url.map(Some).map_err(|error| Failure::new(Exit::Usage, error).hint(HINT))
}

fn parse(text: &str) -> anyhow::Result<String> {
    let config: Config = toml::from_str(text)?;
    let listens = match config.server.listen {
        None => return Ok(DEFAULT_URL.to_owned()),
        Some(Listen::One(listen)) => vec![listen],
        Some(Listen::Many(listens)) => listens,
    };

    // Prefer TCP, because a user who can read the file may lack permission to use the Unix socket.
    let first_matching = |matches: fn(&str) -> bool| listens.iter().find(|listen| matches(listen));
    let tcp = first_matching(|listen| !listen.starts_with(UNIX) && !listen.starts_with(TLS))
        .or(first_matching(|listen| listen.starts_with(TLS)));
    let listen = tcp.or(listens.first()).context("`listen` contains no address")?;

    if let Some(path) = listen.strip_prefix(UNIX) {
        anyhow::ensure!(
            path.starts_with(['/', '~']),
            "the socket path is relative to the directory in which kvd was started"
        );
        return Ok(format!("{UNIX}//{path}"));
    }

    let url = reachable(listen);
    anyhow::ensure!(!url.ends_with(":0"), "`listen` uses port 0, so the actual port is unknown");
    Ok(url)
}

/// Converts a listen address to a URL for local connections. Wildcard addresses such as `0.0.0.0` become loopback
/// addresses.
fn reachable(listen: &str) -> String {
    let (scheme, listen) = listen.strip_prefix(TLS).map_or(("http", listen), |address| ("https", address));
    // A port without a host refers to the loopback address.
    if let Ok(port) = listen.strip_prefix(':').unwrap_or(listen).parse::<u16>() {
        return format!("{scheme}://127.0.0.1:{port}");
    }

    let Ok(mut address) = listen.parse::<SocketAddr>() else {
        return format!("{scheme}://{listen}");
    };
    match address.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => address.set_ip(Ipv4Addr::LOCALHOST.into()),
        IpAddr::V6(ip) if ip.is_unspecified() => address.set_ip(Ipv6Addr::LOCALHOST.into()),
        _ => {}
    }
    format!("{scheme}://{address}")
}

#[cfg(test)]
mod tests {
    use std::fs;

    use clap::Parser as _;

    use super::*;
    use crate::flags::Cli;

    fn environment(variables: &[(&str, &Path)]) -> impl Fn(&str) -> Option<OsString> {
        move |name| variables.iter().find(|(variable, _)| *variable == name).map(|(_, value)| value.into())
    }

    fn global(flags: &[&str]) -> Global {
        Cli::parse_from([&["kvcli", "ping"], flags].concat()).global
    }

    #[test]
    fn flag_overrides_environment_which_overrides_files() {
        let directory = tempfile::tempdir().unwrap();
        let named = directory.path().join("named.toml");
        fs::write(&named, "[server]\nlisten = '127.0.0.1:1003'").unwrap();
        fs::create_dir(directory.path().join("kvd")).unwrap();
        fs::write(directory.path().join("kvd/kvd.toml"), "[server]\nlisten = '127.0.0.1:1004'").unwrap();

        let url = Path::new("http://localhost:1002");
        let all = [("KVD_URL", url), ("KVD_CONFIG", &named), ("XDG_CONFIG_HOME", directory.path())];
        let find = |flags: &[&str], variables: &[_]| find(&global(flags), environment(variables)).unwrap().url;
        assert_eq!(find(&["--url", "http://localhost:1001"], &all), "http://localhost:1001");
        assert_eq!(find(&[], &all), "http://localhost:1002");
        let empty = [("KVD_URL", Path::new("")), all[1]];
        assert_eq!(find(&[], &empty), "http://127.0.0.1:1003", "an empty variable counts as unset");
        assert_eq!(find(&[], &all[1..]), "http://127.0.0.1:1003");
        assert_eq!(find(&[], &all[2..]), "http://127.0.0.1:1004");

        let profiles = "[profile.a]\nurl = 'http://localhost:1005'\n[profile.b]\nurl = 'http://localhost:1006'";
        fs::write(directory.path().join("kvd/cli.toml"), profiles).unwrap();
        let named = [&all[1..], &[("KVD_PROFILE", Path::new("b"))]].concat();
        assert_eq!(find(&["--profile", "a"], &all), "http://localhost:1005", "a flag is never ignored");
        assert_eq!(find(&[], &named), "http://localhost:1006");
        assert_eq!(find(&[], &[&named[..], &all[..1]].concat()), "http://localhost:1002");
    }

    #[test]
    fn saved_credentials_apply_only_to_the_addresses_of_their_login() {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("kvd")).unwrap();
        let profile = "[profile.default]\nurl = 'https://a:1,https://b:1,https://c:1'\ntoken_file = 'token'";
        fs::write(directory.path().join("kvd/cli.toml"), profile).unwrap();
        for (typed, url, has_token) in [
            ("https://b:1", "https://b:1", true),
            ("b:1", "https://b:1", true),
            ("c:1,a:1", "https://c:1,https://a:1", true),
            ("http://b:1", "http://b:1", false),
            ("b:2", "http://b:2", false),
            ("https://d:1", "https://d:1", false),
            ("b:1,d:1", "http://b:1,http://d:1", false),
        ] {
            let found =
                find(&global(&["--url", typed]), environment(&[("XDG_CONFIG_HOME", directory.path())])).unwrap();
            assert_eq!((&*found.url, found.profile.is_some()), (url, has_token), "{typed}");
        }
    }

    #[test]
    fn urls_are_normalized() {
        for (typed, url) in [
            ("localhost:8000", "http://localhost:8000"),
            ("HTTP://localhost:8000", "http://localhost:8000"),
            (" http://localhost:8000 \r\n", "http://localhost:8000"),
            ("[::1]:8000", "http://[::1]:8000"),
            ("https://localhost:8000", "https://localhost:8000"),
            ("unix:/run/kvd.sock ", "unix:/run/kvd.sock"),
        ] {
            assert_eq!(find(&global(&["--url", typed]), environment(&[])).unwrap().url, url);
            assert_eq!(find(&global(&[]), environment(&[("KVD_URL", Path::new(typed))])).unwrap().url, url);
        }
    }

    #[test]
    fn tilde_in_socket_path_is_expanded() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("kvd.toml");
        fs::write(&file, "server.listen = ['unix:~/kvd.sock']").unwrap();
        let expected = format!("unix://{}/kvd.sock", std::env::home_dir().unwrap().display());
        for (flags, variables) in [
            (&["--url", "unix:~/kvd.sock"][..], &[][..]),
            (&[], &[("KVD_URL", Path::new("unix://~/kvd.sock"))]),
            (&[], &[("KVD_CONFIG", &*file)]),
        ] {
            assert_eq!(find(&global(flags), environment(variables)).unwrap().url, expected);
        }

        assert_eq!(find(&global(&["--url", "unix:~nobody/x"]), environment(&[])).unwrap_err().exit, Exit::Usage);
    }

    #[test]
    fn transaction_comes_from_flag_or_environment() {
        let variables = [("KVD_TX", Path::new("1f"))];
        let named = environment(&variables);
        assert_eq!(transaction(Some("2e"), &named).unwrap().as_deref(), Some("2e"));
        assert_eq!(transaction(None, &named).unwrap().as_deref(), Some("1f"));
        assert_eq!(transaction(None, environment(&[])).unwrap(), None);

        let empty = [("KVD_TX", Path::new(""))];
        assert_eq!(transaction(Some("2e"), environment(&empty)).unwrap().as_deref(), Some("2e"));
        let failure = transaction(None, environment(&empty)).unwrap_err();
        assert_eq!((failure.exit, failure.hint.unwrap().contains("unset KVD_TX")), (Exit::Usage, true));
    }

    #[test]
    fn config_search_paths_match_the_server() {
        let paths = |variables: &[(&str, &Path)]| default_config_paths(environment(variables));
        let xdg = ("XDG_CONFIG_HOME", Path::new("/x"));
        let home = ("HOME", Path::new("/me"));
        let expected = |user_config: &str| ["kvd.toml", user_config, "/etc/kvd/kvd.toml"].map(PathBuf::from).to_vec();

        assert_eq!(paths(&[xdg, home]), expected("/x/kvd/kvd.toml"));
        assert_eq!(paths(&[home]), expected("/me/.config/kvd/kvd.toml"));
        assert_eq!(paths(&[("XDG_CONFIG_HOME", Path::new("relative")), home]), expected("/me/.config/kvd/kvd.toml"));
        assert_eq!(paths(&[]), ["kvd.toml", "/etc/kvd/kvd.toml"].map(PathBuf::from));
    }

    #[test]
    fn listen_address_is_converted_to_a_url() {
        for (text, url) in [
            ("", DEFAULT_URL),
            ("[server]\nworkers = 2", DEFAULT_URL),
            ("[log]\nlevel = 'info'\n[server]\nlisten = '127.0.0.1:8000'", "http://127.0.0.1:8000"),
            ("server.listen = '[::1]:8000'", "http://[::1]:8000"),
            ("server.listen = 'db.example:8000'", "http://db.example:8000"),
            ("server.listen = ':8000'", "http://127.0.0.1:8000"),
            ("server.listen = ['8000']", "http://127.0.0.1:8000"),
            ("server.listen = '0.0.0.0:8000'", "http://127.0.0.1:8000"),
            ("server.listen = '[::]:8000'", "http://[::1]:8000"),
            ("server.listen = ['10.0.0.5:8000', '127.0.0.1:8001']", "http://10.0.0.5:8000"),
            ("server.listen = ['unix:/run/kvd.sock', '127.0.0.1:8001']", "http://127.0.0.1:8001"),
            ("server.listen = ['unix:/run/kvd.sock']", "unix:///run/kvd.sock"),
            ("server.listen = ['unix:/run/kvd.sock', 'tls:0.0.0.0:8001']", "https://127.0.0.1:8001"),
            ("server.listen = ['tls:0.0.0.0:8001', '8000']", "http://127.0.0.1:8000"),
        ] {
            assert_eq!(parse(text).unwrap(), url, "{text}");
        }
    }

    #[test]
    fn unusable_config_file_is_an_error() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("kvd.toml");
        for (text, part) in [
            ("[server", "TOML parse error at line 1"),
            ("[server]\nlisten = 7480", "listen"),
            ("server.listen = ['unix:kvd.sock']", "the directory in which kvd was started"),
            ("server.listen = []", "contains no address"),
            ("server.listen = '127.0.0.1:0'", "uses port 0"),
        ] {
            fs::write(&path, text).unwrap();
            let failure = from_file(&path).unwrap_err();
            let message = format!("{:#}", failure.error.unwrap());
            assert!(message.starts_with(&format!("cannot use {}: ", path.display())), "{message}");
            assert!(message.contains(part), "{message}");
            assert_eq!(failure.exit, Exit::Usage);
        }

        let failure =
            find(&global(&[]), environment(&[("KVD_CONFIG", &directory.path().join("none.toml"))])).unwrap_err();
        assert!(failure.error.unwrap().to_string().ends_with("named by KVD_CONFIG, does not exist"));
    }
}
