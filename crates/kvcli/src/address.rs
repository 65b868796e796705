//! Where the server is, and in which transaction to work there: `--url` or `--profile`, `KVD_URL`, `KVD_PROFILE`, the `listen` of
//! `KVD_CONFIG` or ./kvd.toml, the profile `default`, other files that kvd would read, or the default; the first that says
//! something. What it says is believed: no fallback behind a file that can't be read or understood.

use std::ffi::OsString;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use kvd_files::expand;
use kvd_wire::rest::database::Selection;
use serde::Deserialize;

use crate::exit::{Exit, Failure};
use crate::flags::Global;
use crate::input::read_utf8;
use crate::profile::{self, DEFAULT, Profile};
use crate::urls::{UNIX, are_among, complete, complete_with, each};

const DEFAULT_URL: &str = "http://127.0.0.1:7480";
/// What stands before an address with TLS.
const TLS: &str = "tls:";
const HINT: &str = "say where the server is with --url or KVD_URL";

/// What of kvd.toml matters here; the rest is kvd's business.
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

/// Where the server is, and what is known of it.
#[derive(Debug)]
pub(crate) struct Found {
    /// Several have commas between: see `urls`.
    pub(crate) url: String,
    pub(crate) profile: Option<Profile>,
}

/// The server to talk to. `variable` looks up the environment, so that tests have their own.
pub(crate) fn find(global: &Global, variable: impl Fn(&str) -> Option<OsString>) -> Result<Found, Failure> {
    let set = |name: &str| variable(name).filter(|value| !value.is_empty());
    let profiles = own_directory(set).map(|directory| directory.join("cli.toml"));
    let profile = match (&global.url, &global.profile, set("KVD_URL"), set("KVD_PROFILE")) {
        (Some(_), ..) | (None, None, Some(_), _) => None,
        (None, Some(name), ..) => Some(of_profile(profiles.as_deref(), name)?),
        (None, None, None, Some(name)) => Some(of_profile(profiles.as_deref(), &name.to_string_lossy())?),
        // A configuration that is named, or at hand, is nearer than a login.
        (None, None, None, None) if set("KVD_CONFIG").is_some() || Path::new("kvd.toml").exists() => None,
        (None, None, None, None) => match &profiles {
            Some(path) => profile::find(path, |name, _| name == DEFAULT)?,
            None => None,
        },
    };
    if let Some(profile) = profile {
        return Ok(Found { url: url(&profile.url)?, profile: Some(profile) });
    }
    let written = as_written(global, set)?;
    let url = url(&written)?;
    // Saved credentials apply only if their login named every address in the URL. A URL also works without a usable file.
    let login_for = |url: &str| {
        let profile = profile::find(profiles.as_deref()?, |_, profile| are_among(url, &profile.url)).ok().flatten()?;
        // Several profiles may share a server, so a URL chooses no database.
        Some(Found { url: url.to_owned(), profile: Some(Profile { db: None, ..profile }) })
    };
    // An address without a scheme means https if that is how it was logged in to.
    let found = login_for(&url).or_else(|| login_for(&complete_with(&written, "https")));
    Ok(found.unwrap_or(Found { url, profile: None }))
}

/// What is written, in full.
fn url(written: &str) -> Result<String, Failure> {
    let urls = complete(written);
    let urls: Result<Vec<_>, _> = each(&urls).map(with_home).collect();
    Ok(urls?.join(","))
}

fn with_home(url: &str) -> Result<String, Failure> {
    // The path of a socket is a path as any other.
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
        return url.into_string().map_err(|_| Failure::usage("KVD_URL is no text").hint("write http://HOST:PORT"));
    }
    if let Some(path) = set("KVD_CONFIG") {
        let path = expand(Path::new(&path))?;
        return from_file(&path)?.ok_or_else(|| {
            Failure::new(Exit::Usage, anyhow::anyhow!("{}, named by KVD_CONFIG, does not exist", path.display()))
                .hint(HINT)
        });
    }
    for path in usual_paths(set) {
        if let Some(url) = from_file(&path)? {
            return Ok(url);
        }
    }
    Ok(DEFAULT_URL.to_owned())
}

/// The database to work in, if `--db`, `KVD_DB` or the profile names one.
pub(crate) fn database(
    global: &Global,
    profile: Option<&Profile>,
    variable: impl Fn(&str) -> Option<OsString>,
) -> Result<Option<Selection>, Failure> {
    let (source, text) = match (global.db, variable("KVD_DB"), profile.and_then(|profile| profile.db)) {
        // An empty one is refused: a script that lost its number must not work in database 0.
        (None, Some(text), _) => ("KVD_DB", text.to_string_lossy().into_owned()),
        (None, None, Some(number)) => ("`db` of the profile in cli.toml", number.to_string()),
        (flag, ..) => return Ok(flag),
    };
    text.parse().map(Some).map_err(|why| Failure::usage(format!("{source} is {text:?}, but {why}")))
}

/// The transaction to work in, if one is named.
pub(crate) fn transaction(
    flag: Option<&str>,
    variable: impl Fn(&str) -> Option<OsString>,
) -> Result<Option<String>, Failure> {
    if let Some(id) = flag {
        return Ok(Some(id.to_owned()));
    }
    match variable("KVD_TX") {
        None => Ok(None),
        // What was meant to be done in one must not be done outside of it.
        Some(id) if id.is_empty() => Err(Failure::usage("KVD_TX is set and empty: no transaction was begun")
            .hint("unset KVD_TX to do without one, or begin it: export KVD_TX=$(kvcli tx begin)")),
        Some(id) => id.into_string().map(Some).map_err(|_| Failure::usage("KVD_TX is no text")),
    }
}

/// Where the user keeps the configuration of kvd and of kvcli.
pub(crate) fn own_directory(variable: impl Fn(&str) -> Option<OsString>) -> Option<PathBuf> {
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

/// Where kvd looks for its configuration when nobody names it.
fn usual_paths(variable: impl Fn(&str) -> Option<OsString>) -> Vec<PathBuf> {
    let own = own_directory(variable).map(|directory| directory.join("kvd.toml"));
    [PathBuf::from("kvd.toml")].into_iter().chain(own).chain([PathBuf::from("/etc/kvd/kvd.toml")]).collect()
}

/// The URL a configuration file stands for; none when there is no such file.
fn from_file(path: &Path) -> Result<Option<String>, Failure> {
    let text = match read_utf8(path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => {
            return Err(Failure::new(
                Exit::Usage,
                anyhow::Error::new(error).context(format!("can't read {}", path.display())),
            )
            .hint(HINT));
        }
    };
    let url = parse(&text).with_context(|| format!("can't use {}", path.display()));
    url.map(Some).map_err(|error| Failure::new(Exit::Usage, error).hint(HINT))
}

fn parse(text: &str) -> anyhow::Result<String> {
    let config: Config = toml::from_str(text)?;
    let listens = match config.server.listen {
        None => return Ok(DEFAULT_URL.to_owned()),
        Some(Listen::One(listen)) => vec![listen],
        Some(Listen::Many(listens)) => listens,
    };
    // Whoever may read the file need not be one who may use the socket.
    let of = |is_meant: fn(&str) -> bool| listens.iter().find(|listen| is_meant(listen));
    let tcp =
        of(|listen| !listen.starts_with(UNIX) && !listen.starts_with(TLS)).or(of(|listen| listen.starts_with(TLS)));
    let listen = tcp.or(listens.first()).context("it names no address to listen on")?;
    if let Some(path) = listen.strip_prefix(UNIX) {
        anyhow::ensure!(
            path.starts_with(['/', '~']),
            "the path of its socket begins at the directory in which kvd was started"
        );
        return Ok(format!("{UNIX}//{path}"));
    }
    let url = reachable(listen);
    anyhow::ensure!(!url.ends_with(":0"), "its server listens on a port that the system picks");
    Ok(url)
}

/// The URL under which a listening address is reached from this machine: `0.0.0.0` is every address, not one to connect to.
fn reachable(listen: &str) -> String {
    let (scheme, listen) = listen.strip_prefix(TLS).map_or(("http", listen), |address| ("https", address));
    // A port alone is one of this machine.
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
        move |name| variables.iter().find(|(known, _)| *known == name).map(|(_, value)| value.into())
    }

    fn global(flags: &[&str]) -> Global {
        Cli::parse_from([&["kvcli", "ping"], flags].concat()).global
    }

    #[test]
    fn the_flag_wins_over_the_environment_and_that_over_files() {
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
        assert_eq!(find(&[], &empty), "http://127.0.0.1:1003", "empty is unset");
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
    fn a_url_may_be_written_as_people_type_it() {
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
    fn a_socket_in_the_home_directory_may_be_written_with_a_tilde() {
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
    fn a_transaction_is_named_by_the_flag_or_the_environment() {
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
    fn files_are_looked_for_where_kvd_looks() {
        let paths = |variables: &[(&str, &Path)]| usual_paths(environment(variables));
        let (own, home) = (("XDG_CONFIG_HOME", Path::new("/x")), ("HOME", Path::new("/me")));
        let expected = |own: &str| ["kvd.toml", own, "/etc/kvd/kvd.toml"].map(PathBuf::from).to_vec();
        assert_eq!(paths(&[own, home]), expected("/x/kvd/kvd.toml"));
        assert_eq!(paths(&[home]), expected("/me/.config/kvd/kvd.toml"));
        assert_eq!(paths(&[("XDG_CONFIG_HOME", Path::new("relative")), home]), expected("/me/.config/kvd/kvd.toml"));
        assert_eq!(paths(&[]), ["kvd.toml", "/etc/kvd/kvd.toml"].map(PathBuf::from));
    }

    #[test]
    fn the_listening_address_becomes_one_to_connect_to() {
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
    fn a_file_that_says_nothing_usable_is_an_error_not_skipped() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("kvd.toml");
        for (text, part) in [
            ("[server", "TOML parse error at line 1"),
            ("[server]\nlisten = 7480", "listen"),
            ("server.listen = ['unix:kvd.sock']", "the directory in which kvd was started"),
            ("server.listen = []", "it names no address"),
            ("server.listen = '127.0.0.1:0'", "a port that the system picks"),
        ] {
            fs::write(&path, text).unwrap();
            let failure = from_file(&path).unwrap_err();
            let message = format!("{:#}", failure.error.unwrap());
            assert!(message.starts_with(&format!("can't use {}: ", path.display())), "{message}");
            assert!(message.contains(part), "{message}");
            assert_eq!(failure.exit, Exit::Usage);
        }
        let failure =
            find(&global(&[]), environment(&[("KVD_CONFIG", &directory.path().join("none.toml"))])).unwrap_err();
        assert!(failure.error.unwrap().to_string().ends_with("named by KVD_CONFIG, does not exist"));
    }
}
