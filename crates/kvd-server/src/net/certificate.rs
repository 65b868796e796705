//! Checks of the server's own certificate chain: when it expires, and whether it covers the server's addresses.

use std::net::{IpAddr, UdpSocket};
use std::path::Path;
use std::time::SystemTime;

use kvd_tls::{Certificate, quote, timestamp};
use rustls::pki_types::ServerName;

use kvd_config::{Address, Config};

const DAY_S: u64 = 24 * 60 * 60;

/// The server logs a warning at startup and on reload if a certificate expires within this many seconds.
const EXPIRY_WARNING_S: u64 = 30 * DAY_S;

/// The certificate chain read from the `tls.cert` file.
pub(crate) struct Chain<'a> {
    pub(crate) path: &'a Path,
    /// The certificates of the chain, starting with the server's own. The list is never empty.
    pub(crate) certificates: &'a [Certificate],
}

impl Chain<'_> {
    /// Returns the earliest expiry time of any certificate in the chain, in seconds since 1970.
    pub(crate) fn expires_s(&self) -> u64 {
        self.first_to_expire().1
    }

    /// Returns an error message if a certificate in the chain has expired.
    pub(crate) fn expired(&self) -> Option<String> {
        let (index, expires_s) = self.first_to_expire();
        (expires_s < now_s()).then(|| self.expiry_message(index, &format!("expired at {}", timestamp(expires_s))))
    }

    /// Returns a warning for each problem that may make clients reject the certificate chain, now or soon.
    pub(crate) fn warnings(&self, config: &Config) -> Vec<String> {
        let path = self.path.display();
        let leaf = &self.certificates[0];
        let now_s = now_s();

        let (index, expires_s) = self.first_to_expire();
        let mut warnings = Vec::from_iter(self.expired());
        if let Some(remaining_s @ ..EXPIRY_WARNING_S) = expires_s.checked_sub(now_s) {
            let when = format!("expires in {} days, at {}", remaining_s / DAY_S, timestamp(expires_s));
            warnings.push(self.expiry_message(index, &when));
        }
        if leaf.not_before_s > now_s {
            let start = timestamp(leaf.not_before_s);
            warnings.push(format!("the certificate in {path} is not valid before {start}. Check the system clock"));
        }

        let covered = if leaf.hosts().is_empty() { "no host".to_owned() } else { leaf.hosts().join(", ") };
        for host in uncovered_hosts(leaf, config) {
            warnings.push(format!(
                "the certificate in {path} does not cover this server's address {host}, so clients that connect to that \
                 address will reject it. It covers {covered}. To add the address, run `kvd cert new DIR` with `--host {}` \
                 and a --host for each other name, then `kvd reload`",
                quote(&host)
            ));
        }
        if listens_on_all_addresses(config) && !leaf.hosts().into_iter().any(may_be_this_machine) {
            warnings.push(format!(
                "the certificate in {path} covers no network address of this machine, so remote clients may reject it. \
                 It covers {covered}. Run `kvd cert new DIR --host NAME` with the name that clients use, then `kvd reload`"
            ));
        }
        warnings
    }

    fn first_to_expire(&self) -> (usize, u64) {
        let expiries = self.certificates.iter().map(|certificate| certificate.not_after_s).enumerate();
        expiries.min_by_key(|(_, expires_s)| *expires_s).expect("a chain is never empty")
    }

    fn expiry_message(&self, index: usize, when: &str) -> String {
        let path = self.path.display();
        if index == 0 {
            return format!("the certificate in {path} {when}. Renew it (`kvd cert new DIR`), then run `kvd reload`");
        }

        let number = index + 1;
        let name = self.certificates[index].common_name().unwrap_or_default();
        format!(
            "certificate {number} in {path}, the authority {name:?}, {when}. Replace it, or remove it if clients do not need \
             it, then run `kvd reload`"
        )
    }
}

fn now_s() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

fn tls_addresses(config: &Config) -> impl Iterator<Item = IpAddr> {
    let listeners = config.client_addresses().filter(|address| matches!(address, Address::Tls(_)));
    listeners.filter_map(Address::tcp).map(|address| address.ip())
}

fn listens_on_all_addresses(config: &Config) -> bool {
    tls_addresses(config).any(|address| address.is_unspecified())
}

/// Returns the configured addresses of this server for which the certificate is not valid.
fn uncovered_hosts(leaf: &Certificate, config: &Config) -> Vec<String> {
    let listeners = tls_addresses(config).filter(|address| !address.is_unspecified());
    let mut hosts: Vec<String> = listeners.map(|address| address.to_string()).collect();
    let advertised = config.advertise.iter().chain(&config.sentinel.advertise);
    hosts.extend(advertised.filter(|address| address.is_tls).map(|address| address.host.clone()));

    let member = if listens_on_all_addresses(config) { config.cluster.address.as_deref() } else { None };
    let member = member.and_then(|address| address.rsplit_once(':'));
    hosts.extend(member.map(|(host, _)| host.trim_matches(['[', ']']).to_owned()));

    hosts.sort();
    hosts.dedup();
    hosts.retain(|host| ServerName::try_from(host.as_str()).is_ok_and(|name| leaf.check_host(&name).is_err()));
    hosts
}

/// Returns whether remote clients might reach this machine as `host`. Host names are not resolved, because a DNS lookup
/// could delay startup.
fn may_be_this_machine(host: &str) -> bool {
    match host.parse::<IpAddr>() {
        // Binding a socket succeeds only if the IP address belongs to this machine.
        Ok(address) => !address.is_loopback() && UdpSocket::bind((address, 0)).is_ok(),
        Err(_) => host != "localhost",
    }
}
