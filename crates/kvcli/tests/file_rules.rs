//! Tests the rules that all file formats share, with one table of formats for `import` and `set --from`.

use std::fs;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kvd_testkit::Server;
use minicbor::Encoder;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::text::{printed, shell};

const IMPORT: &str = "import";
const SET: &str = "set --from";

const YEAR_2020_S: u64 = 1_577_836_800;
const YEAR_2100_S: u64 = 4_102_444_800;

#[derive(Clone, Copy)]
struct Item {
    key: &'static str,
    value: &'static str,
    expires_at_s: Option<u64>,
}

const fn item(key: &'static str, value: &'static str) -> Item {
    Item { key, value, expires_at_s: None }
}

#[derive(Clone, Copy, PartialEq)]
enum Trait {
    Binary,
    /// An item can have an expiry time.
    Expiry,
    /// Items without an expiry do not get `expiry.default_ttl`.
    NoDefaultTtl,
    /// Values are in base64, which may have line breaks.
    Base64,
    /// A null value is an empty value.
    Null,
    /// `set --from` keeps the last item of a repeated key, instead of rejecting the file.
    Merges,
}

struct Format {
    /// The file name, followed by the options that select the format.
    file: &'static str,
    commands: &'static [&'static str],
    traits: &'static [Trait],
    write: fn(&[Item]) -> Vec<u8>,
}

const FORMATS: [Format; 15] = {
    use Trait::{Base64, Binary, Expiry, Merges, NoDefaultTtl, Null};
    const BOTH: &[&str] = &[IMPORT, SET];
    [
        Format { file: "a.csv", commands: BOTH, traits: &[], write: |items| rows(items, ',') },
        Format { file: "a.tsv", commands: BOTH, traits: &[], write: |items| rows(items, '\t') },
        Format { file: "a.env", commands: BOTH, traits: &[], write: |items| rows(items, '=') },
        Format { file: "a.properties", commands: BOTH, traits: &[Merges], write: |items| rows(items, ':') },
        Format { file: "object.json", commands: BOTH, traits: &[Merges], write: object },
        Format { file: "a.ndjson", commands: BOTH, traits: &[Expiry, Base64], write: |items| ndjson(items).into() },
        Format { file: "mset.json", commands: BOTH, traits: &[Expiry, Base64], write: mset },
        Format { file: "mset.cbor", commands: BOTH, traits: &[Binary, Expiry], write: cbor_mset },
        Format { file: "a --format consul", commands: BOTH, traits: &[NoDefaultTtl, Base64, Null], write: consul },
        Format { file: "b --format consul", commands: BOTH, traits: &[NoDefaultTtl, Base64, Null], write: consul_http },
        Format {
            file: "a --format wrangler",
            commands: BOTH,
            traits: &[Expiry, NoDefaultTtl, Base64],
            write: wrangler,
        },
        Format { file: "etcd.json", commands: BOTH, traits: &[NoDefaultTtl, Base64, Null], write: etcd },
        Format { file: "dump.rdb", commands: &[IMPORT], traits: &[Binary, Expiry, NoDefaultTtl], write: rdb },
        Format { file: "export", commands: &[IMPORT], traits: &[Expiry, NoDefaultTtl], write: export },
        Format {
            file: "export.cbor",
            commands: &[IMPORT],
            traits: &[Binary, Expiry, NoDefaultTtl],
            write: cbor_export,
        },
    ]
};

fn rows(items: &[Item], separator: char) -> Vec<u8> {
    items.iter().flat_map(|item| format!("{}{separator}{}\n", item.key, item.value).into_bytes()).collect()
}

fn object(items: &[Item]) -> Vec<u8> {
    let properties: Vec<_> = items.iter().map(|item| format!("{:?}:{:?}", item.key, item.value)).collect();
    format!("{{\n{}\n}}\n", properties.join(",\n")).into()
}

/// Converts each item to a JSON object, and removes the fields that are null.
fn objects(items: &[Item], convert: fn(&Item, String) -> Value) -> Vec<Value> {
    let mut objects: Vec<Value> = items.iter().map(|item| convert(item, STANDARD.encode(item.value))).collect();
    for object in &mut objects {
        object.as_object_mut().unwrap().retain(|_, value| !value.is_null());
    }
    objects
}

fn kvd_objects(items: &[Item]) -> Vec<Value> {
    objects(
        items,
        |item, value| json!({"key": item.key, "value_b64": value, "expires_at_ms": item.expires_at_s.map(|at_s| at_s * 1000)}),
    )
}

fn document(value: &Value) -> Vec<u8> {
    serde_json::to_vec_pretty(value).unwrap()
}

fn ndjson(items: &[Item]) -> String {
    kvd_objects(items).iter().map(|object| object.to_string() + "\n").collect()
}

fn mset(items: &[Item]) -> Vec<u8> {
    document(&json!({"items": kvd_objects(items)}))
}

fn export(items: &[Item]) -> Vec<u8> {
    format!("{{\"kvd_export\":1}}\n{}{{\"end\":true,\"items\":{}}}\n", ndjson(items), items.len()).into()
}

fn consul(items: &[Item]) -> Vec<u8> {
    document(&objects(items, |item, value| json!({"key": item.key, "flags": 0, "value": value})).into())
}

fn consul_http(items: &[Item]) -> Vec<u8> {
    document(&objects(items, |item, value| json!({"Key": item.key, "Flags": 0, "Value": value})).into())
}

fn wrangler(items: &[Item]) -> Vec<u8> {
    let convert =
        |item: &Item, value| json!({"key": item.key, "value": value, "base64": true, "expiration": item.expires_at_s});
    document(&objects(items, convert).into())
}

fn etcd(items: &[Item]) -> Vec<u8> {
    let pairs = objects(items, |item, value| json!({"key": STANDARD.encode(item.key), "value": value}));
    document(&json!({"header": {}, "kvs": pairs}))
}

fn rdb(items: &[Item]) -> Vec<u8> {
    let mut bytes = b"REDIS0004\xfe\x00".to_vec();
    for item in items {
        if let Some(at_s) = item.expires_at_s {
            bytes.push(0xfc);
            bytes.extend((at_s * 1000).to_le_bytes());
        }
        bytes.push(0);
        for text in [item.key, item.value] {
            bytes.extend((0x4000 | u16::try_from(text.len()).unwrap()).to_be_bytes());
            bytes.extend(text.bytes());
        }
    }
    bytes.push(0xff);
    bytes
}

fn encode_items(encoder: &mut Encoder<Vec<u8>>, items: &[Item]) {
    for item in items {
        encoder.map(2 + u64::from(item.expires_at_s.is_some())).unwrap();
        encoder.str("key").unwrap().bytes(item.key.as_bytes()).unwrap();
        encoder.str("value").unwrap().bytes(item.value.as_bytes()).unwrap();
        if let Some(at_s) = item.expires_at_s {
            encoder.str("expires_at_ms").unwrap().u64(at_s * 1000).unwrap();
        }
    }
}

fn cbor_mset(items: &[Item]) -> Vec<u8> {
    let mut encoder = Encoder::new(Vec::new());
    encoder.map(1).unwrap().str("items").unwrap().array(items.len() as u64).unwrap();
    encode_items(&mut encoder, items);
    encoder.into_writer()
}

fn cbor_export(items: &[Item]) -> Vec<u8> {
    let mut encoder = Encoder::new(Vec::new());
    encoder.map(1).unwrap().str("kvd_export").unwrap().u8(1).unwrap();
    encode_items(&mut encoder, items);
    encoder.map(2).unwrap().str("end").unwrap().bool(true).unwrap();
    encoder.str("items").unwrap().u64(items.len() as u64).unwrap();
    encoder.into_writer()
}

/// One format with one command, on a server that starts empty.
struct Case<'s> {
    server: &'s Server,
    directory: TempDir,
    format: &'static Format,
    command: &'static str,
}

impl Case<'_> {
    fn has(&self, wanted: Trait) -> bool {
        self.format.traits.contains(&wanted)
    }

    fn kvcli(&self, arguments: &str) -> String {
        printed(self.server, self.directory.path(), &format!("kvcli {arguments}"))
    }

    /// Loads a file, and returns the exit code and standard error.
    fn load_bytes(&self, bytes: &[u8], options: &str) -> (i32, String) {
        let name = self.format.file.split(' ').next().unwrap();
        fs::write(self.directory.path().join(name), bytes).unwrap();

        let line = format!("kvcli {} {} {options}", self.command, self.format.file);
        let (code, _, stderr) = shell(self.server, self.directory.path(), &line);
        (code, stderr)
    }

    /// Loads the items, and returns standard error.
    #[track_caller]
    fn load(&self, items: &[Item], options: &str) -> String {
        let (code, stderr) = self.load_bytes(&(self.format.write)(items), options);
        assert_eq!(code, 0, "{stderr}");
        stderr
    }

    fn text(&self, items: &[Item]) -> String {
        String::from_utf8((self.format.write)(items)).unwrap()
    }

    /// Returns all pairs as TSV, and deletes them.
    fn take_pairs(&self) -> String {
        self.kvcli("get --all -o tsv; kvcli delete --all --yes")
    }

    fn ttl_ms(&self, key: &str) -> Option<u64> {
        self.kvcli(&format!("ttl {key}")).trim().parse().ok()
    }
}

fn for_each_case(server_arguments: &[&str], check: impl Fn(&Case<'_>)) {
    let server = Server::start_with(server_arguments);
    for format in &FORMATS {
        for command in format.commands {
            let case = Case { server: &server, directory: tempfile::tempdir().unwrap(), format, command };
            // A failed test shows this line, which names the case.
            #[expect(clippy::print_stderr)]
            {
                eprintln!("kvcli {command} {}", format.file);
            }
            check(&case);
            case.take_pairs();
        }
    }
}

#[track_caller]
fn assert_one_warning(stderr: &str, ending: &str) {
    let is_warning = stderr.starts_with("warning: ") && stderr.lines().count() == 1;
    assert!(is_warning && stderr.trim_end().ends_with(ending), "{stderr}");
}

const HOUR_MS: u64 = 3_600_000;
const PAIRS: [Item; 2] = [item("a", "one two"), item("b", "é")];

#[test]
fn the_ttl_option_applies_to_each_item_without_an_expiry() {
    for_each_case(&["--set", "expiry.default_ttl=1m"], |case| {
        if case.command != SET {
            return;
        }

        let stderr = case.load(&[PAIRS[0], Item { expires_at_s: Some(YEAR_2100_S), ..PAIRS[1] }], "--ttl 1h");
        assert!(!stderr.contains("default_ttl"), "{stderr}");
        assert!((HOUR_MS / 2..=HOUR_MS).contains(&case.ttl_ms("a").unwrap()));
        assert_eq!(case.ttl_ms("b").unwrap() > HOUR_MS, case.has(Trait::Expiry));

        case.load(&PAIRS, "--ttl keep");
        assert!(case.ttl_ms("a").unwrap() > HOUR_MS / 2);
        assert!(!case.load(&PAIRS, "--ttl none").contains("default_ttl"));
        assert_eq!(case.ttl_ms("a"), None);
    });
}

#[test]
fn the_default_ttl_applies_or_a_note_says_that_it_does_not() {
    for_each_case(&["--set", "expiry.default_ttl=1h"], |case| {
        let stderr = case.load(&PAIRS, "");
        assert_eq!(case.ttl_ms("a").is_none(), case.has(Trait::NoDefaultTtl));
        let has_note = stderr.contains("expiry.default_ttl does not apply to this format: 2");
        assert_eq!(has_note, case.has(Trait::NoDefaultTtl), "{stderr}");
    });
}

#[test]
fn expired_items_never_delete_a_key() {
    for_each_case(&[], |case| {
        if !case.has(Trait::Expiry) {
            return;
        }

        case.kvcli("set a=live");
        let expiring = |key, at_s| Item { expires_at_s: Some(at_s), ..item(key, "new") };
        let items = [expiring("a", YEAR_2020_S), expiring("b", YEAR_2020_S), expiring("c", YEAR_2100_S)];
        if case.command == SET {
            let (code, stderr) = case.load_bytes(&(case.format.write)(&items), "");
            assert!(code == 8 && stderr.contains("the key `a` has already expired"), "{stderr}");
            assert_eq!(case.take_pairs(), "a\tlive\n");
            return;
        }

        let warning = "skipped because they have already expired: 2";
        if case.format.file != "export.cbor" {
            assert_one_warning(&case.load(&items, "--quiet --dry-run"), warning);
        }
        assert_one_warning(&case.load(&items, "--quiet"), warning);
        assert_eq!(case.take_pairs(), "a\tlive\nc\tnew\n");
        assert_one_warning(&case.load(&items, "--quiet --skip 1"), "already expired: 1");
    });
}

#[test]
fn repeated_keys_cause_a_warning_or_an_error() {
    for_each_case(&[], |case| {
        let items = [item("a", "1"), item("b", "2"), item("a", "3"), item("a", "4")];
        if case.command == SET && !case.has(Trait::Merges) {
            let (code, stderr) = case.load_bytes(&(case.format.write)(&items), "");
            assert!(code != 0 && stderr.contains("duplicate key `a`"), "{stderr}");
            assert_eq!(case.take_pairs(), "");
            return;
        }

        assert_one_warning(&case.load(&items, "--quiet"), "another item has the same key: 2");
        assert_eq!(case.take_pairs(), "a\t4\nb\t2\n");
    });
}

#[test]
fn items_that_the_mode_skips_cause_a_warning() {
    for_each_case(&[], |case| {
        if case.command != IMPORT {
            return;
        }

        case.kvcli("set a=live");
        assert_one_warning(&case.load(&PAIRS, "--quiet --mode replace"), "their keys do not exist: 1");
        assert_one_warning(&case.load(&PAIRS, "--quiet --mode insert"), "their keys exist: 1");
        assert_eq!(case.load(&PAIRS, "--quiet --skip 1"), "");
    });
}

#[test]
fn missing_keys_and_failed_conditions_cause_a_warning() {
    for_each_case(&[], |case| {
        if case.format.file != "a.ndjson" {
            return;
        }

        let missing = "{\"key\":\"c\",\"found\":false}\n";
        for text in [missing.to_owned(), ndjson(&PAIRS) + missing] {
            assert_one_warning(&case.load_bytes(text.as_bytes(), "--quiet").1, "`\"found\":false`: 1");
        }
        if case.command == IMPORT {
            let (_, stderr) = case.load_bytes(br#"{"key":"a","value":"1","if":{"absent":true}}"#, "--quiet");
            assert_one_warning(&stderr, "condition failed, or the server found them expired: 1");
        }
    });
}

#[test]
fn wrapped_base64_and_null_values_give_the_result_of_the_clean_file() {
    const LONG: &str = "a value that is long enough for its base64 form to need more than one line";
    let encoded = STANDARD.encode(LONG);
    let (first_line, second_line) = encoded.split_at(76);

    for_each_case(&[], |case| {
        if !case.has(Trait::Base64) {
            return;
        }

        let clean = case.text(&[item("a", LONG), item("b", "")]);
        let mut texts: Vec<String> = [r"\n", r"\r\n"]
            .iter()
            .map(|end| clean.replace(&encoded, &format!("{first_line}{end}{second_line}{end}")))
            .collect();
        let with_null = clean.replace("\"\"", "null");
        if case.has(Trait::Null) {
            texts.push(with_null);
        } else {
            assert_eq!(case.load_bytes(with_null.as_bytes(), "").0, 8);
            case.take_pairs();
        }

        for text in texts {
            assert_eq!(case.load_bytes(text.as_bytes(), "--quiet"), (0, String::new()), "{text}");
            assert_eq!(case.take_pairs(), format!("a\t{LONG}\nb\t\n"), "{text}");
        }
    });
}

#[test]
fn a_clean_file_causes_no_warning_in_any_encoding() {
    for_each_case(&[], |case| {
        let mut files = vec![(case.format.write)(&PAIRS)];
        if !case.has(Trait::Binary) {
            let windows_text = format!("\u{feff}{}", case.text(&PAIRS).replace('\n', "\r\n"));
            files.push(windows_text.encode_utf16().flat_map(u16::to_le_bytes).collect());
            files.push(windows_text.encode_utf16().flat_map(u16::to_be_bytes).collect());
            files.push(windows_text.into());
        }

        for bytes in files {
            let (code, stderr) = case.load_bytes(&bytes, "");
            assert!(code == 0 && !stderr.contains("warning") && !stderr.contains("default_ttl"), "{stderr}");
            assert_eq!(case.take_pairs(), "a\tone two\nb\té\n");
        }
    });
}
