//! `kvd cert`: an authority of one's own, and certificates that it signs. Certificates in general, and how others make them, are
//! for docs/security.md.

mod authority;

use std::io::Write;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use anyhow::{Context, bail};
use kvd_files::{Draft, expand, make_shared_dir};
use kvd_tls::{quote, read_text};
use rcgen::{ExtendedKeyUsagePurpose, KeyPair, SanType};
use rustix::process::geteuid;
use rustls::pki_types::DnsName;

use self::authority::Authority;
use crate::flags::CertCommand;
use crate::service_group::{let_read, service_group};
use crate::tokens::check_name;
use crate::{note, say};

/// What stands in the certificate's file before its hosts, for people and the next one.
const HOSTS: &str = "hosts: ";

pub(crate) fn cert(command: &CertCommand) -> anyhow::Result<ExitCode> {
    match command {
        CertCommand::New { dir, host } => server(&expand(dir)?, host),
        CertCommand::Client { dir, name } => client(&expand(dir)?, name),
    }
}

fn server(dir: &Path, hosts: &[String]) -> anyhow::Result<ExitCode> {
    make_shared_dir(dir).with_context(|| format!("can't make the directory {}", dir.display()))?;
    let (cert, key) = (dir.join("server.pem"), dir.join("server.key"));
    let hosts = if hosts.is_empty() { hosts_of(&cert)? } else { hosts.to_vec() };
    let mut names = Vec::new();
    for host in hosts.iter().map(String::as_str).chain(["localhost"]) {
        names.push(match host.parse::<IpAddr>() {
            Ok(address) => SanType::IpAddress(address),
            Err(_) if DnsName::try_from(host.strip_prefix("*.").unwrap_or(host)).is_ok() => {
                SanType::DnsName(host.try_into()?)
            }
            Err(_) => {
                bail!("expected one host name or IP address for each --host, without a scheme or port, found {host:?}")
            }
        });
    }
    names.extend([Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()].map(SanType::IpAddress));
    let authority = Authority::open(dir)?;
    let signed = authority.sign(&hosts[0], names, ExtendedKeyUsagePurpose::ServerAuth)?;
    // With the authority behind it: whoever may read this file can trust the server.
    let ca = read_text(&authority.path)?;
    write_key(&key, &signed.key, true)?;
    write(&cert, 0o644, &format!("{HOSTS}{}\n{}{ca}", hosts.join(" "), signed.cert))?;
    say(&format!("{} is valid until {}, for {}", cert.display(), signed.valid_until, hosts.join(", ")))?;
    note(&format!(
        "write into kvd.toml, if it is not there yet:\n[tls]\ncert = {:?}\nkey = {:?}\nClients need {}",
        shown(&cert)?,
        shown(&key)?,
        shown(&dir.join("ca.pem"))?
    ));
    Ok(ExitCode::SUCCESS)
}

fn client(dir: &Path, name: &str) -> anyhow::Result<ExitCode> {
    check_name(name)?;
    // Else another certificate would go, or the server could not read the name.
    if ["ca", "server"].contains(&name) || DnsName::try_from(name).is_err() {
        bail!(
            "a certificate can't have the name {name:?}: take letters, digits and dashes, beginning and ending with a letter"
        );
    }
    if !dir.join("ca.key").exists() {
        bail!("there is no authority in {}; `kvd cert new {} --host NAME` creates it", dir.display(), quote(dir));
    }
    let names = vec![SanType::DnsName(name.try_into()?)];
    let signed = Authority::open(dir)?.sign(name, names, ExtendedKeyUsagePurpose::ClientAuth)?;
    let (cert, key) = (dir.join(format!("{name}.pem")), dir.join(format!("{name}.key")));
    write_key(&key, &signed.key, false)?;
    write(&cert, 0o644, &signed.cert)?;
    say(&format!("{} and {} are valid until {}", cert.display(), key.display(), signed.valid_until))?;
    note(&format!(
        "the server asks for such certificates with tls.client_ca = {:?}, and takes the client for the token {name}",
        shown(&dir.join("ca.pem"))?
    ));
    Ok(ExitCode::SUCCESS)
}

fn shown(path: &Path) -> anyhow::Result<String> {
    Ok(std::path::absolute(path)?.display().to_string())
}

/// The hosts of the certificate that is to be renewed.
fn hosts_of(cert: &Path) -> anyhow::Result<Vec<String>> {
    let text = if cert.exists() { read_text(cert)? } else { String::new() };
    let hosts = text.lines().find_map(|line| line.strip_prefix(HOSTS));
    let hosts: Vec<String> = hosts.into_iter().flat_map(str::split_whitespace).map(str::to_owned).collect();
    if hosts.is_empty() {
        bail!("say by which names or addresses clients call the server: --host db1.example --host 10.0.0.5");
    }
    Ok(hosts)
}

/// The time since 1970.
fn now() -> anyhow::Result<Duration> {
    SystemTime::UNIX_EPOCH.elapsed().context("the system clock is before 1970")
}

/// Writes a key for its owner alone. `is_servers`: where there is a user for the service, its group may read it, too.
fn write_key(path: &Path, key: &KeyPair, is_servers: bool) -> anyhow::Result<()> {
    write(path, 0o600, &key.serialize_pem())?;
    let group = service_group().filter(|_| is_servers && geteuid().is_root());
    group.map_or(Ok(()), |group| let_read(group, path))
}

fn write(path: &Path, mode: u32, text: &str) -> anyhow::Result<()> {
    let written = Draft::with_mode(path, mode).and_then(|mut draft| {
        draft.write_all(text.as_bytes())?;
        draft.replace()
    });
    written.with_context(|| format!("can't write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn a_certificate_is_renewed_for_the_same_hosts_by_the_same_authority() {
        let dir = tempfile::tempdir().unwrap();
        assert!(server(dir.path(), &[]).unwrap_err().to_string().contains("--host"));
        server(dir.path(), &["db1.example".to_owned(), "10.0.0.5".to_owned()]).unwrap();
        let read = |name: &str| fs::read_to_string(dir.path().join(name)).unwrap();
        let (first, ca) = (read("server.pem"), read("ca.pem"));
        server(dir.path(), &[]).unwrap();
        let second = read("server.pem");
        assert!(second != first && second.starts_with("hosts: db1.example 10.0.0.5\n") && read("ca.pem") == ca);
        for (name, mode) in [("server.pem", 0o644), ("ca.pem", 0o644), ("ca.key", 0o600)] {
            assert_eq!(fs::metadata(dir.path().join(name)).unwrap().permissions().mode() & 0o777, mode, "{name}");
        }
        client(dir.path(), "worker").unwrap();
        assert!(read("worker.pem").contains("BEGIN CERTIFICATE") && read("worker.key").contains("PRIVATE KEY"));
        for name in ["a/b", "ca", "server", "v1.2", "worker-"] {
            assert!(client(dir.path(), name).is_err(), "{name}");
        }
    }
}
