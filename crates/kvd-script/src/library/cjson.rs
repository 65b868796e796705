//! The settings and encoder of the `cjson` library, compatible with Lua CJSON 2.1.0.
//!
//! All scripts share the global instance, so its settings last for one run. An instance from `cjson.new` keeps its settings.

use std::cell::Cell;
use std::ops::RangeInclusive;
use std::rc::Rc;

use mlua::{MultiValue, Table, Value};

use super::cjson_decode::decode;
use crate::fault::{Outcome, bad_argument, fail};
use crate::limits::Limits;
use crate::native::{Call, Library, type_name};
use crate::number;

#[derive(Clone, Copy)]
enum Setting {
    SparseAsObject,
    SparseRatio,
    SparseSafe,
    EncodeDepth,
    DecodeDepth,
    Precision,
    KeepBuffer,
    EncodeInvalid,
    DecodeInvalid,
}

/// The values of all settings, indexed by `Setting`. An on/off setting is stored as an index into `SWITCH`.
type Values = [usize; 9];

const DEFAULTS: Values = [0, 2, 10, 1000, 1000, 14, 1, 0, 1];
const SWITCH: [&str; 3] = ["off", "on", "null"];
/// The configuration functions, each with the settings that its arguments control.
const SETTERS: [(&str, &[Setting]); 7] = [
    ("encode_sparse_array", &[Setting::SparseAsObject, Setting::SparseRatio, Setting::SparseSafe]),
    ("encode_max_depth", &[Setting::EncodeDepth]),
    ("decode_max_depth", &[Setting::DecodeDepth]),
    ("encode_number_precision", &[Setting::Precision]),
    ("encode_keep_buffer", &[Setting::KeepBuffer]),
    ("encode_invalid_numbers", &[Setting::EncodeInvalid]),
    ("decode_invalid_numbers", &[Setting::DecodeInvalid]),
];

/// The settings of one instance of the library.
struct Settings {
    values: Cell<Values>,
    lifetime: Lifetime,
}

/// How long an instance keeps its settings.
enum Lifetime {
    /// The settings of the global instance apply only in the run that has set them.
    Run { run_number: Cell<u64> },
    /// A private instance keeps its settings, also if a function stores it for later calls.
    Instance { created_in_run: u64 },
}

impl Settings {
    fn values(&self, call: &Call<'_>) -> Values {
        match &self.lifetime {
            Lifetime::Run { run_number } if run_number.get() != call.context.run_number.get() => DEFAULTS,
            _ => self.values.get(),
        }
    }

    fn set_values(&self, call: &Call<'_>, values: Values) {
        let current_run = call.context.run_number.get();
        let has_changed = self.values.replace(values) != values;

        match &self.lifetime {
            Lifetime::Run { run_number } => run_number.set(current_run),
            Lifetime::Instance { created_in_run } if has_changed && *created_in_run != current_run => {
                call.context.has_changed_kept_settings.set(true);
            }
            Lifetime::Instance { .. } => {}
        }
    }

    /// Updates each setting whose argument is not nil, and returns the values of all of `settings`.
    fn change(&self, call: &Call<'_>, settings: &[Setting]) -> Outcome<MultiValue> {
        if call.count() > settings.len() {
            return bad_argument(settings.len() + 1, "found too many arguments");
        }

        let mut values = self.values(call);
        let mut results = MultiValue::new();
        for (at, &setting) in (1..).zip(settings) {
            let value = &mut values[setting as usize];
            results.push_back(match setting {
                Setting::SparseAsObject | Setting::KeepBuffer | Setting::DecodeInvalid => {
                    switch(call, at, value, &SWITCH[..2])
                }
                Setting::EncodeInvalid => switch(call, at, value, &SWITCH),
                Setting::SparseRatio | Setting::SparseSafe => integer(call, at, value, 0..=i32::MAX.into()),
                Setting::EncodeDepth | Setting::DecodeDepth => integer(call, at, value, 1..=i32::MAX.into()),
                Setting::Precision => integer(call, at, value, 1..=14),
            }?);
        }

        self.set_values(call, values);
        Ok(results)
    }
}

fn switch(call: &Call<'_>, at: usize, value: &mut usize, words: &[&str]) -> Outcome<Value> {
    match call.value(at) {
        Value::Nil => {}
        Value::Boolean(is_on) => *value = usize::from(*is_on),
        _ => {
            let text = call.text(at)?;
            match words.iter().position(|word| word.as_bytes() == &*text) {
                Some(position) => *value = position,
                None => return bad_argument(at, format!("invalid option '{}'", String::from_utf8_lossy(&text))),
            }
        }
    }
    if *value < 2 { Ok(Value::Boolean(*value == 1)) } else { call.string(words[*value].as_bytes()) }
}

fn integer(call: &Call<'_>, at: usize, value: &mut usize, range: RangeInclusive<i64>) -> Outcome<Value> {
    let new = call.integer_or(at, *value as i64)?;
    if !range.contains(&new) {
        return bad_argument(at, format!("expected integer between {} and {}", range.start(), range.end()));
    }
    *value = new as usize;
    Ok(Value::Integer(new))
}

pub(super) fn install(library: &Library<'_>) -> mlua::Result<()> {
    install_instance(library, Lifetime::Run { run_number: Cell::new(0) })
}

fn install_instance(library: &Library<'_>, lifetime: Lifetime) -> mlua::Result<()> {
    let settings = Rc::new(Settings { values: Cell::new(DEFAULTS), lifetime });
    for (name, changed) in SETTERS {
        let settings = Rc::clone(&settings);
        library.add(name, move |call| settings.change(call, changed))?;
    }

    let add = |name, body: fn(&Call<'_>, Values) -> Outcome<Value>| {
        let settings = Rc::clone(&settings);
        library.add(name, move |call| match call.count() {
            1 => body(call, settings.values(call)),
            _ => bad_argument(1, "expected 1 argument"),
        })
    };
    add("encode", |call, settings| {
        let mut encoder = Encoder { limits: call.limits, settings, out: Vec::new() };
        encoder.value(call.value(1), 0)?;
        call.string(&encoder.out)
    })?;
    add("decode", |call, settings| {
        decode(call, settings[Setting::DecodeDepth as usize], settings[Setting::DecodeInvalid as usize] == 1)
    })?;

    library.add("new", |call| {
        let library = Library { lua: call.lua, context: call.context, table: call.lua.create_table()? };
        install_instance(&library, Lifetime::Instance { created_in_run: call.context.run_number.get() })?;
        Ok(Value::Table(library.table))
    })?;

    library.table.raw_set("null", Value::NULL)?;
    library.table.raw_set("_NAME", "cjson")?;
    library.table.raw_set("_VERSION", "2.1.0")
}

struct Encoder<'a> {
    limits: &'a Limits,
    settings: Values,
    out: Vec<u8>,
}

impl Encoder<'_> {
    fn setting(&self, setting: Setting) -> usize {
        self.settings[setting as usize]
    }

    fn put(&mut self, bytes: &[u8]) -> Outcome<()> {
        self.limits.append(&mut self.out, bytes)
    }

    fn value(&mut self, value: &Value, depth: usize) -> Outcome<()> {
        self.limits.spend_values(1)?;
        match value {
            Value::Table(table) => self.table(table, depth + 1),
            Value::String(string) => self.string(&string.as_bytes()),
            Value::Boolean(truth) => self.put(if *truth { b"true" } else { b"false" }),
            Value::Nil | Value::LightUserData(_) => self.put(b"null"),
            other => self.number(other, "type not supported"),
        }
    }

    fn number(&mut self, value: &Value, reason: &str) -> Outcome<()> {
        let Some(number) = number::of(value) else {
            return fail(format!("Cannot serialise {}: {reason}", type_name(value)));
        };

        match SWITCH[self.setting(Setting::EncodeInvalid)] {
            "off" if !number.is_finite() => fail("Cannot serialise number: must not be NaN or Inf"),
            "null" if !number.is_finite() => self.put(b"null"),
            _ if number.is_nan() => self.put(b"nan"),
            _ => {
                let digits = self.setting(Setting::Precision);
                number::write(&mut self.out, number, digits);
                Ok(())
            }
        }
    }

    fn string(&mut self, text: &[u8]) -> Outcome<()> {
        self.put(b"\"")?;
        for piece in text.chunks(1024) {
            self.limits.spend(piece.len())?;
            self.limits.allow_bytes(self.out.len())?;
            for &byte in piece {
                match byte {
                    b'"' | b'\\' | b'/' => self.out.extend([b'\\', byte]),
                    8..=10 | 12 | 13 => self.out.extend([b'\\', b"btn fr"[usize::from(byte - 8)]]),
                    0..32 | 127 => {
                        self.out.extend(b"\\u00");
                        self.out.extend([byte / 16, byte % 16].map(|digit| b"0123456789abcdef"[usize::from(digit)]));
                    }
                    _ => self.out.push(byte),
                }
            }
        }
        self.put(b"\"")
    }

    fn table(&mut self, table: &Table, depth: usize) -> Outcome<()> {
        if depth > self.setting(Setting::EncodeDepth) || self.limits.is_too_deep(depth) {
            return fail(format!("Cannot serialise, excessive nesting ({depth})"));
        }
        match self.array_length(table)? {
            0 => self.object(table, depth),
            length => self.array(table, length, depth),
        }
    }

    fn array(&mut self, table: &Table, length: usize, depth: usize) -> Outcome<()> {
        for index in 1..=length {
            self.put(if index == 1 { b"[" } else { b"," })?;
            self.value(&table.raw_get(index)?, depth)?;
        }
        self.put(b"]")
    }

    fn object(&mut self, table: &Table, depth: usize) -> Outcome<()> {
        self.out.push(b'{');
        for (index, pair) in table.pairs::<Value, Value>().enumerate() {
            let (key, value) = pair?;
            if index > 0 {
                self.out.push(b',');
            }
            self.key(&key)?;
            self.value(&value, depth)?;
        }
        self.put(b"}")
    }

    fn key(&mut self, key: &Value) -> Outcome<()> {
        if let Value::String(name) = key {
            self.string(&name.as_bytes())?;
            return self.put(b":");
        }
        self.put(b"\"")?;
        self.number(key, "table key must be a number or string")?;
        self.put(b"\":")
    }

    /// Returns the table's length as a JSON array, or 0 if it must be encoded as an object.
    fn array_length(&self, table: &Table) -> Outcome<usize> {
        let Some((count, highest)) = super::table::indexes(self.limits, table)? else { return Ok(0) };
        let ratio = self.setting(Setting::SparseRatio);
        if ratio == 0 || highest <= count * ratio || highest <= self.setting(Setting::SparseSafe) {
            Ok(highest)
        } else if self.setting(Setting::SparseAsObject) == 1 {
            Ok(0)
        } else {
            fail("Cannot serialise table: excessively sparse array")
        }
    }
}
