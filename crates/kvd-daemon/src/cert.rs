//! `kvd cert`: creates a private certificate authority and issues certificates from it. See docs/SECURITY.md for using
//! certificates from other sources.

mod authority;

use std::io::Write;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, absolute};
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use anyhow::{Context, bail};
use kvd_files::{OutputFile, Readers, expand, make_shared_dir};
use kvd_store::tokens::file::check_name;
use kvd_tls::{quote, read_text};
use rcgen::{ExtendedKeyUsagePurpose, KeyPair, SanType};
use rustix::process::geteuid;
use rustls::pki_types::DnsName;

use self::authority::Authority;
use crate::flags::CertCommand;
use crate::service_group::{grant_read, service_group};
use crate::settings_advice::{default_config_file, how_to_set};
use crate::{note, print_line, print_warnings};

/// The prefix of the line in `server.pem` that lists its hosts. Renewal reads the hosts from this line.
const HOSTS: &str = "hosts: ";

pub(crate) fn cert(command: &CertCommand) -> anyhow::Result<ExitCode> {
    match command {
        CertCommand::New { dir, host } => server(&expand(dir)?, host),
        CertCommand::Client { dir, name } => client(&expand(dir)?, name),
    }
}

fn server(dir: &Path, hosts: &[String]) -> anyhow::Result<ExitCode> {
    make_shared_dir(dir).with_context(|| format!("cannot create directory {}", dir.display()))?;
    let cert = dir.join("server.pem");
    let key = dir.join("server.key");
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
    // Append the CA certificate, so that clients can also use this file to verify the server.
    let ca = read_text(&authority.path)?;
    write_key(&key, &signed.key, true)?;
    write(&cert, Readers::Everyone, &format!("{HOSTS}{}\n{}{ca}", hosts.join(" "), signed.cert))?;

    print_line(&format!("{} is valid until {}, for {}", cert.display(), signed.valid_until, hosts.join(", ")))?;
    let settings = how_to_set(&default_config_file(), "tls", &[("cert", &absolute(cert)?), ("key", &absolute(key)?)]);
    note(&format!(
        "unless they are there already, {settings}\nClients need {}",
        absolute(dir.join("ca.pem"))?.display()
    ));
    Ok(ExitCode::SUCCESS)
}

fn client(dir: &Path, name: &str) -> anyhow::Result<ExitCode> {
    check_name(name)?;
    // The names `ca` and `server` would overwrite other certificates, and the server can read only valid DNS names.
    if ["ca", "server"].contains(&name) {
        bail!(
            "invalid certificate name {name:?}: `ca` and `server` are reserved for other certificates; choose another name"
        );
    }
    if DnsName::try_from(name).is_err() {
        bail!(
            "invalid certificate name {name:?}: it must be a valid DNS name, such as `app-1`. It cannot start or \
             end with a dash, or consist only of digits"
        );
    }
    if !dir.join("ca.key").exists() {
        bail!(
            "no certificate authority in {}; create one with `kvd cert new {} --host NAME`",
            dir.display(),
            quote(dir)
        );
    }

    let names = vec![SanType::DnsName(name.try_into()?)];
    let signed = Authority::open(dir)?.sign(name, names, ExtendedKeyUsagePurpose::ClientAuth)?;
    let cert = dir.join(format!("{name}.pem"));
    let key = dir.join(format!("{name}.key"));
    write_key(&key, &signed.key, false)?;
    write(&cert, Readers::Everyone, &signed.cert)?;

    print_line(&format!("{} and {} are valid until {}", cert.display(), key.display(), signed.valid_until))?;
    let settings = how_to_set(&default_config_file(), "tls", &[("client_ca", &absolute(dir.join("ca.pem"))?)]);
    note(&format!("to require client certificates, {settings}\nThis client then authenticates as the token {name}"));
    Ok(ExitCode::SUCCESS)
}

/// Returns the hosts listed in an existing certificate file, for renewal.
fn hosts_of(cert: &Path) -> anyhow::Result<Vec<String>> {
    let text = if cert.exists() { read_text(cert)? } else { String::new() };
    let hosts = text.lines().find_map(|line| line.strip_prefix(HOSTS));
    let hosts: Vec<String> = hosts.into_iter().flat_map(str::split_whitespace).map(str::to_owned).collect();
    if hosts.is_empty() {
        bail!(
            "specify the host names or addresses that clients use to reach the server: --host db1.example --host \
             10.0.0.5"
        );
    }
    Ok(hosts)
}

/// Returns the time since the Unix epoch.
fn now() -> anyhow::Result<Duration> {
    SystemTime::UNIX_EPOCH.elapsed().context("the system clock is before 1970")
}

/// Writes a private key that only its owner can read. If root writes a server key that has no group of its own, the service
/// group, if any, can read it too.
fn write_key(path: &Path, key: &KeyPair, is_servers: bool) -> anyhow::Result<()> {
    write(path, Readers::Owner, &key.serialize_pem())?;
    match service_group() {
        Some(group) if is_servers && geteuid().is_root() && path.metadata()?.gid() == 0 => grant_read(group, path),
        _ => Ok(()),
    }
}

fn write(path: &Path, readers: Readers, text: &str) -> anyhow::Result<()> {
    let written = OutputFile::create(path, readers).and_then(|mut file| {
        file.write_all(text.as_bytes())?;
        file.finish()
    });
    print_warnings(written.with_context(|| format!("cannot write {}", path.display()))?);
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn renewal_keeps_the_hosts_and_the_authority() {
        let dir = tempfile::tempdir().unwrap();
        assert!(server(dir.path(), &[]).unwrap_err().to_string().contains("--host"));

        let hosts = ["db1.example".to_owned(), "10.0.0.5".to_owned()];
        assert_eq!(server(dir.path(), &hosts).unwrap(), ExitCode::SUCCESS);
        let read = |name: &str| fs::read_to_string(dir.path().join(name)).unwrap();
        let first = read("server.pem");
        let ca = read("ca.pem");

        assert_eq!(server(dir.path(), &[]).unwrap(), ExitCode::SUCCESS);
        let second = read("server.pem");
        assert!(second != first && second.starts_with("hosts: db1.example 10.0.0.5\n") && read("ca.pem") == ca);
        for (name, mode) in [("server.pem", 0o644), ("ca.pem", 0o644), ("ca.key", 0o600)] {
            assert_eq!(fs::metadata(dir.path().join(name)).unwrap().permissions().mode() & 0o777, mode, "{name}");
        }

        assert_eq!(client(dir.path(), "worker").unwrap(), ExitCode::SUCCESS);
        assert!(read("worker.pem").contains("BEGIN CERTIFICATE") && read("worker.key").contains("PRIVATE KEY"));

        for name in ["a/b", "ca", "server", "v1.2", "worker-"] {
            assert!(client(dir.path(), name).is_err(), "{name}");
        }
    }
}
