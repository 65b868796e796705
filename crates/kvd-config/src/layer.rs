//! Merges the configuration sources in increasing precedence: file, environment, `--set`, flags. Each source is
//! validated separately so that errors can name their location, and the origin of each value is recorded.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::ops::Range;
use std::path::Path;
use std::sync::LazyLock;

use serde::Deserialize;
use toml::de::{DeTable, DeValue};
use toml::{Table, Value};

use super::ConfigError;
use super::settings::{Backup, Cluster, Memory, Security, Settings, Storage, Tls};
use super::units::months_warning;

/// Every known key with a sample value of its type, usually the default, as a table of tables.
static KNOWN: LazyLock<Table> = LazyLock::new(|| {
    let storage = Storage { dir: Some("/var/lib/kvd".into()), ..Storage::default() };
    let memory = Memory { max: Some(1 << 30), ..Memory::default() };
    let security = Security {
        tokens: Some("/etc/kvd/tokens.toml".into()),
        admin_token_file: Some("/etc/kvd/admin.token".into()),
        ..Security::default()
    };
    let file = |name: &str| Some(format!("/etc/kvd/tls/{name}").into());
    let tls = Tls { cert: file("server.pem"), key: file("server.key"), client_ca: file("ca.pem") };
    let cluster = Cluster {
        address: Some("10.0.0.1:7490".to_owned()),
        listen: Some("0.0.0.0:7490".to_owned()),
        extra_secret_file: Some("/etc/kvd/cluster.secret.extra".into()),
        secret_file: Some("/etc/kvd/cluster.secret".into()),
        ..Cluster::default()
    };
    let backup = Backup { to: Some("/var/backups/kvd".into()), ..Backup::default() };
    Table::try_from(Settings { storage, backup, memory, security, tls, cluster, ..Settings::default() })
        .expect("the defaults are valid TOML")
});

/// A key that no longer exists. `kvd config init` of 0.2 to 0.6 wrote it to every file, so it causes only a warning.
const REMOVED: &str = "http.query_encoding";

/// Returns all keys as `section.key`, in order.
pub fn known_keys() -> impl Iterator<Item = String> {
    KNOWN.iter().flat_map(|(section, keys)| {
        keys.as_table().into_iter().flatten().map(move |(key, _)| format!("{section}.{key}"))
    })
}

/// The settings collected from all sources so far. A later source overrides an earlier one.
#[derive(Default)]
pub struct Layers {
    /// The settings, keyed by `section.key`.
    settings: BTreeMap<String, Setting>,
    /// The values in the configuration file, including those that a later source overrides.
    in_file: BTreeMap<String, Value>,
    /// The origin of a value for [`REMOVED`].
    removed_origin: Option<String>,
}

/// A setting's value and origin.
pub struct Setting {
    pub value: Value,
    /// The source as shown in messages, such as `kvd.toml:3:1`, `KVD_LOG__LEVEL`, `--set log.level=debug` or
    /// `--log-level`.
    pub origin: String,
}

impl Layers {
    /// Applies the settings of a configuration file on top of the current ones.
    pub(super) fn read_file(&mut self, path: &Path, text: &str) -> Result<(), ConfigError> {
        let location = |offset| {
            let (line, column) = line_and_column(text, offset);
            format!("{}:{line}:{column}", path.display())
        };
        let to_error = |error: toml::de::Error, keys: &[KeyInFile]| {
            let Some(span) = error.span() else {
                return ConfigError::new(format!("{}: {}", path.display(), error.message()));
            };
            if error.message() == "duplicate key"
                && let Some(name) = text.get(span.clone())
            {
                let advice = "put each setting into the table that already exists, and set it only once";
                return ConfigError::new(format!("{}: duplicate key `{name}`: {advice}", location(span.start)));
            }

            let key = keys.iter().find(|key| key.value.contains(&span.start));
            let example = key.map(|key| example(&key.name, "")).unwrap_or_default();
            ConfigError::new(format!("{}: {}{example}", location(span.start), error.message()))
        };

        // Check the syntax, then the names, then the types, so that each error has a precise location.
        let document = DeTable::parse(text).map_err(|error| to_error(error, &[]))?;
        let keys = keys_in(document.get_ref());
        for key in &keys {
            check_known(&key.name)
                .map_err(|unknown| ConfigError::new(format!("{}: {unknown}", location(key.start))))?;
        }
        toml::from_str::<Settings>(text).map_err(|error| to_error(error, &keys))?;

        let values: Table = toml::from_str(text).map_err(|error| to_error(error, &keys))?;
        for key in keys {
            if key.name == REMOVED {
                self.removed_origin = Some(location(key.start));
            } else if let Some(value) = find(&values, &key.name) {
                self.in_file.insert(key.name.clone(), value.clone());
                self.settings.insert(key.name, Setting { value: value.clone(), origin: location(key.start) });
            }
        }
        Ok(())
    }

    /// Applies the `KVD_SECTION__KEY` environment variables on top of the current settings.
    pub(super) fn read_environment(
        &mut self,
        variables: impl Iterator<Item = (OsString, OsString)>,
    ) -> Result<(), ConfigError> {
        for (variable, text) in variables {
            let variable = variable.to_string_lossy();
            let Some(name) = variable.strip_prefix("KVD_") else { continue };
            let origin = format!("environment variable {variable}");
            let to_error = |problem: &str| ConfigError::new(format!("{origin}: {problem}"));

            let Some((section, key)) = name.split_once("__") else {
                // Variables such as KVD_CONFIG and KVD_URL are not settings. But a name that differs from a setting
                // only by a missing underscore is probably a typo.
                match key_with_one_underscore(name) {
                    Some(suggestion) => return Err(to_error(&format!("unknown setting; did you mean {suggestion}?"))),
                    None => continue,
                }
            };

            let upper_case = variable.to_uppercase();
            if variable != upper_case {
                return Err(to_error(&format!("the name must be in upper case: {upper_case}")));
            }

            let name = format!("{section}.{key}").to_lowercase();
            check_known(&name).map_err(|unknown| to_error(&unknown))?;
            let text = text.to_str().ok_or_else(|| to_error("its value is not UTF-8"))?;
            self.assign_text(&name, text, origin)?;
        }
        Ok(())
    }

    /// Applies one `--set section.key=value` on top of the current settings.
    pub(super) fn read_assignment(&mut self, assignment: &str) -> Result<(), ConfigError> {
        let origin = format!("--set {assignment}");
        let (name, text) = assignment.split_once('=').ok_or_else(|| {
            ConfigError::new(format!("{origin}: expected section.key=value, such as log.level=debug"))
        })?;
        check_known(name).map_err(|unknown| ConfigError::new(format!("{origin}: {unknown}")))?;
        self.assign_text(name, text, origin)
    }

    /// Parses `text` according to the type of the known key `name`, and sets the key.
    fn assign_text(&mut self, name: &str, text: &str, origin: String) -> Result<(), ConfigError> {
        if name == REMOVED {
            self.removed_origin = Some(origin);
            return Ok(());
        }

        let value = match find(&KNOWN, name) {
            Some(Value::Boolean(_)) => text.parse().map_or_else(|_| text.into(), Value::Boolean),
            Some(Value::Integer(_)) => text.parse().map_or_else(|_| text.into(), Value::Integer),
            Some(Value::Array(_)) if text.is_empty() => Value::Array(Vec::new()),
            // These two keys accept either a string or a list, as they do in the file.
            Some(Value::String(_)) if !(matches!(name, "resp.listen" | "sentinel.listen") && text.contains(',')) => {
                text.into()
            }
            Some(Value::Array(_) | Value::String(_)) => {
                Value::Array(text.split(',').map(|item| item.trim().into()).collect())
            }
            _ => text.into(),
        };
        self.assign(name, value, origin)
    }

    /// Validates `value` and assigns it to the known key `name`.
    pub(super) fn assign(&mut self, name: &str, value: Value, origin: String) -> Result<(), ConfigError> {
        let mut alone = Layers::default();
        alone.settings.insert(name.to_owned(), Setting { value, origin: origin.clone() });
        alone
            .resolve()
            .map_err(|error| ConfigError::new(format!("{origin}: {}{}", error.message(), example(name, &origin))))?;
        self.settings.append(&mut alone.settings);
        Ok(())
    }

    /// Returns the merged settings, with defaults for keys that are not set.
    pub(super) fn resolve(&self) -> Result<Settings, toml::de::Error> {
        let mut document = Table::new();
        for (name, setting) in &self.settings {
            let (section, key) = name.split_once('.').expect("names are section.key");
            let section = document.entry(section).or_insert_with(|| Table::new().into());
            section.as_table_mut().expect("sections are tables").insert(key.to_owned(), setting.value.clone());
        }
        Settings::deserialize(document)
    }

    /// Returns the source of a key's value, for use in messages.
    pub fn origin(&self, name: &str) -> &str {
        self.settings.get(name).map_or("the default", |setting| &setting.origin)
    }

    /// Returns every explicitly set key with its effective value.
    pub fn settings(&self) -> impl Iterator<Item = (&str, &Setting)> {
        self.settings.iter().map(|(name, setting)| (name.as_str(), setting))
    }

    /// Returns the values in the configuration file, including those that a later source overrides.
    pub fn in_file(&self) -> &BTreeMap<String, Value> {
        &self.in_file
    }

    /// Returns a warning if a source sets a key that no longer exists.
    pub(super) fn removed_warning(&self) -> Option<String> {
        let origin = self.removed_origin.as_ref()?;
        Some(format!(
            "{REMOVED} ({origin}) no longer exists, because + in a query is always a space: remove the setting"
        ))
    }

    /// Returns a warning for each duration that is written with the unit `M`.
    pub fn months_warnings(&self) -> Vec<String> {
        let warning = |name: &String| Some(format!("{name} ({}): {}", self.origin(name), self.months_warning(name)?));
        self.settings.keys().filter_map(warning).collect()
    }

    /// Returns a warning if the key is a duration that is written with the unit `M`.
    pub(super) fn months_warning(&self, name: &str) -> Option<String> {
        let default = find(&KNOWN, name)?.as_str()?;
        let is_duration = default == "none" || humantime::parse_duration(default).is_ok();
        months_warning(self.value(name)?.as_str()?).filter(|_| is_duration)
    }

    /// Returns a key's value as written in its source, if it was set explicitly.
    pub(super) fn value(&self, name: &str) -> Option<&Value> {
        self.settings.get(name).map(|setting| &setting.value)
    }
}

/// A key and its position in the configuration file.
struct KeyInFile {
    /// `section.key`, or just the key if it is outside any table.
    name: String,
    /// Offset of the key in the file.
    start: usize,
    /// The byte range of the value in the file.
    value: Range<usize>,
}

fn keys_in(document: &DeTable<'_>) -> Vec<KeyInFile> {
    let mut keys = Vec::new();
    for (section, value) in document {
        match value.get_ref() {
            DeValue::Table(table) if KNOWN.contains_key(section.get_ref().as_ref()) => {
                keys.extend(table.iter().map(|(key, value)| KeyInFile {
                    name: format!("{}.{}", section.get_ref(), key.get_ref()),
                    start: key.span().start,
                    value: value.span(),
                }));
            }
            _ => keys.push(KeyInFile {
                name: section.get_ref().to_string(),
                start: section.span().start,
                value: value.span(),
            }),
        }
    }
    keys
}

/// Returns an error suffix that shows how to set a known key in the syntax of `origin`.
fn example(name: &str, origin: &str) -> String {
    let Some(default) = find(&KNOWN, name) else { return String::new() };
    let first = default.as_array().and_then(|items| items.first()).unwrap_or(default);
    let plain = first.as_str().map_or_else(|| first.to_string(), str::to_owned);

    let example = if origin.starts_with("--set ") {
        format!("--set {name}={plain}")
    } else if origin.starts_with("--") {
        format!("{origin} {plain}")
    } else if let Some(variable) = origin.strip_prefix("environment variable ") {
        format!("{variable}={plain}")
    } else {
        format!("{name} = {default}")
    };
    format!("; for example: `{example}`")
}

/// Looks up `section.key` in `document`.
pub(super) fn find<'t>(document: &'t Table, name: &str) -> Option<&'t Value> {
    let (section, key) = name.split_once('.')?;
    document.get(section)?.get(key)
}

/// Checks that `name` is a known key. The error suggests similar names.
fn check_known(name: &str) -> Result<(), String> {
    if find(&KNOWN, name).is_some() || name == REMOVED {
        return Ok(());
    }

    let (section, key) = name.split_once('.').unwrap_or((name, ""));
    if KNOWN.contains_key(name) {
        return Err(format!("{name:?} is a table; set its keys individually, as {name}.KEY"));
    }
    let hints: Vec<String> = match KNOWN.get(section).and_then(Value::as_table) {
        Some(table) => closest(key, table.keys()).map(|key| format!("{section}.{key}")).into_iter().collect(),
        // Either the table name is missing or it is misspelled.
        None => {
            let in_tables: Vec<_> =
                known_keys().filter(|candidate| candidate.ends_with(&format!(".{section}"))).collect();
            if in_tables.is_empty() { closest_in_tables(section, key).into_iter().collect() } else { in_tables }
        }
    };

    let what = if key.is_empty() { "unknown table or key" } else { "unknown key" };
    if hints.is_empty() {
        return Err(format!("{what} {name:?}; `kvd config --help` lists all keys"));
    }
    let hints: Vec<_> = hints.iter().map(|hint| format!("{hint:?}")).collect();
    Err(format!("{what} {name:?}; did you mean {}?", hints.join(" or ")))
}

/// Suggests a name for a misspelled table: the closest table, plus the closest key in it if there is one.
fn closest_in_tables(section: &str, key: &str) -> Option<String> {
    let table = closest(section, KNOWN.keys())?;
    let keys = KNOWN[table].as_table().map(Table::keys).into_iter().flatten();
    Some(closest(key, keys).map_or_else(|| table.clone(), |key| format!("{table}.{key}")))
}

/// Returns the correct variable name if `name` matches a setting but has only one underscore between section and key.
fn key_with_one_underscore(name: &str) -> Option<String> {
    let name = name.to_lowercase();
    let key = known_keys().find(|key| key.replace('.', "_") == name)?;
    Some(format!("KVD_{}", key.replace('.', "__").to_uppercase()))
}

/// Returns the known name most similar to `name`, if any is similar enough.
fn closest<'k>(name: &str, candidates: impl Iterator<Item = &'k String>) -> Option<&'k String> {
    candidates
        .map(|candidate| (strsim::jaro_winkler(name, candidate), candidate))
        .filter(|(similarity, _)| *similarity > 0.8)
        .max_by(|(left, _), (right, _)| left.total_cmp(right))
        .map(|(_, candidate)| candidate)
}

/// Converts a byte offset to a one-based line and column. Columns count characters.
fn line_and_column(text: &str, offset: usize) -> (usize, usize) {
    let before = &text[..offset];
    let line_start = before.rfind('\n').map_or(0, |newline| newline + 1);
    (before.matches('\n').count() + 1, before[line_start..].chars().count() + 1)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::EXAMPLE;

    fn settings_of(text: &str) -> Settings {
        let mut layers = Layers::default();
        layers.read_file(Path::new("kvd.example.toml"), text).unwrap();
        layers.resolve().unwrap()
    }

    #[test]
    fn example_file_sets_every_key_to_its_default() {
        assert_eq!(settings_of(EXAMPLE), Settings::default());

        // Machine-dependent settings are commented out in the example, but must be valid too.
        let all = EXAMPLE.replace("\n#workers", "\nworkers").replace("\n#dir", "\ndir").replace("\n#max", "\nmax");
        let keys = "tokens admin_token_file cert key client_ca address listen secret_file extra_secret_file to";
        let all = keys.split(' ').fold(all, |all, key| all.replace(&format!("\n#{key} ="), &format!("\n{key} =")));
        settings_of(&all);

        let document: Table = toml::from_str(&all).unwrap();
        for name in known_keys() {
            assert!(find(&document, &name).is_some(), "kvd.example.toml lacks {name}");
        }
    }

    #[test]
    fn addresses_accept_a_string_a_list_or_a_bare_port() {
        let settings = settings_of("server.listen = '8000'\nresp.listen = [':1', '0.0.0.0:2']");
        let shown = |addresses: &[crate::Address]| addresses.iter().map(ToString::to_string).collect::<Vec<_>>();
        assert_eq!(shown(&settings.server.listen), ["127.0.0.1:8000"]);
        assert_eq!(shown(&settings.resp.listen), ["127.0.0.1:1", "0.0.0.0:2"]);
        assert_eq!(Settings::deserialize(Table::try_from(&settings).unwrap()).unwrap(), settings);
        assert_eq!(shown(&settings_of("resp.listen = 'off'").resp.listen), [""; 0]);
    }

    #[test]
    fn only_similar_names_are_suggested() {
        for (name, suggestion) in [
            ("server.lisen", Some("server.listen")),
            ("limits.value_max_bytes", Some("limits.value_bytes_max")),
            ("limits.header_time_out", Some("limits.header_timeout")),
            ("serve.listen", Some("server.listen")),
            ("serve.colour", Some("server")),
            ("listen", Some("cluster.listen\" or \"resp.listen\" or \"sentinel.listen\" or \"server.listen")),
            ("Server.listen", Some("server.listen")),
            ("log.colour", None),
            ("rsp.listen", Some("resp.listen")),
            ("replica", None),
            ("", None),
        ] {
            let error = check_known(name).unwrap_err();
            match suggestion {
                Some(suggestion) => assert!(error.ends_with(&format!("did you mean \"{suggestion}\"?")), "{error}"),
                None => assert!(error.ends_with("`kvd config --help` lists all keys"), "{error}"),
            }
        }
    }

    #[test]
    fn lines_and_columns_count_characters_from_one() {
        let text = "a\n\u{e4}b\n";
        assert_eq!(line_and_column(text, 0), (1, 1));
        assert_eq!(line_and_column(text, text.find('b').unwrap()), (2, 2));
        assert_eq!(line_and_column(text, text.len()), (3, 1));
    }
}
