//! Function libraries: their first line, and the environment in which their code registers functions.
//!
//! That environment has no commands, no clock and no random numbers. Every interpreter that runs a library's code therefore
//! gets the same functions in the same order.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

use mlua::{Function, Lua, RegistryKey, Table, Value};

use crate::context::Context;
use crate::fault::{Outcome, raise};
use crate::native::{Call, Library, Text};
use crate::sandbox;
use crate::script::Digest;

/// The flags of a function, in the order in which FUNCTION LIST shows them.
const FLAGS: [&str; 5] = ["no-writes", "allow-oom", "allow-stale", "no-cluster", "allow-cross-slot-keys"];

/// The members of the `redis` library that are available while a library loads.
const MEMBERS_WHILE_LOADING: &str = "log LOG_DEBUG LOG_VERBOSE LOG_NOTICE LOG_WARNING REDIS_VERSION REDIS_VERSION_NUM \
                                     SERVER_NAME VALKEY_VERSION VALKEY_VERSION_NUM";

const NAME_RULE: &str =
    "names can only contain letters, numbers, or underscores(_) and must be at least one character long";

/// The memory overhead of a registration, in bytes.
const REGISTRATION_BYTES: usize = 256;

/// A function as its library has registered it.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Registration {
    pub name: String,
    pub description: Option<Vec<u8>>,
    pub flags: Vec<&'static str>,
}

/// The function to call.
#[derive(Clone, Copy, Debug)]
pub struct Callee<'a> {
    /// Identifies the current set of libraries. When it changes, the variables of all libraries are reset.
    pub catalog_id: u64,
    /// The source of the function's library, and its digest.
    pub source: &'a [u8],
    pub digest: Digest,
    /// The function's position among the library's registrations.
    pub index: usize,
    pub name: &'a str,
}

/// Returns the name in a library's first line, such as `#!lua name=counters`. Errors are Redis's, without their code.
pub fn library_name(source: &[u8]) -> Result<String, String> {
    let rest = source.strip_prefix(b"#!").ok_or("Missing library metadata")?;
    let line = &rest[..memchr::memchr(b'\n', rest).ok_or("Invalid library metadata")?];
    let line = String::from_utf8_lossy(line);
    let (engine, options) = line.split_once(char::is_whitespace).unwrap_or((&line, ""));

    let mut name = None;
    for option in options.split_whitespace() {
        let named = option.split_once('=').filter(|(key, _)| key.eq_ignore_ascii_case("name"));
        let (_, value) = named.ok_or_else(|| format!("Invalid metadata value given: {option}"))?;
        let unquoted = ['"', '\''].into_iter().find_map(|quote| value.strip_prefix(quote)?.strip_suffix(quote));
        if name.replace(unquoted.unwrap_or(value)).is_some() {
            return Err("Invalid metadata value, name argument was given multiple times".to_owned());
        }
    }

    if !engine.eq_ignore_ascii_case("lua") {
        return Err(format!("Engine '{engine}' not found"));
    }
    let name = name.ok_or("Library name was not given")?;
    if is_name(name.as_bytes()) { Ok(name.to_owned()) } else { Err(format!("Library {NAME_RULE}")) }
}

/// Returns the Lua code of a library. It starts with the newline after the first line, so that line numbers stay correct.
pub(crate) fn code(source: &[u8]) -> &[u8] {
    &source[memchr::memchr(b'\n', source).unwrap_or(source.len())..]
}

fn is_name(name: &[u8]) -> bool {
    !name.is_empty() && name.iter().all(|byte| byte.is_ascii_alphanumeric() || *byte == b'_')
}

/// The functions that a library has registered so far.
#[derive(Default)]
struct Registry {
    functions: Vec<(Registration, RegistryKey)>,
    /// Their names in lower case, because FCALL ignores the case.
    names: BTreeSet<String>,
    bytes: usize,
}

/// Runs the code of libraries in one Lua state.
pub(crate) struct Loader {
    /// The globals that a library sees while it loads.
    globals: Table,
    /// `None` except while a library loads.
    registry: Rc<RefCell<Option<Registry>>>,
}

impl Loader {
    /// Creates the loader. `script_globals` are the real globals of the sandbox.
    pub(crate) fn new(lua: &Lua, context: &Rc<Context>, script_globals: &Table) -> mlua::Result<Loader> {
        let all_members: Table = script_globals.raw_get("redis")?;
        let redis = Library { lua, context, table: sandbox::strict_table(lua, context)? };
        for name in MEMBERS_WHILE_LOADING.split(' ') {
            redis.table.raw_set(name, all_members.get::<Value>(name)?)?;
        }

        let registry = Rc::default();
        let shared = Rc::clone(&registry);
        redis.add("register_function", move |call| register(call, &shared))?;

        let proxy = sandbox::protect(lua, context, &redis.table)?;
        let globals = sandbox::strict_table(lua, context)?;
        globals.raw_set("redis", &proxy)?;
        globals.raw_set("server", proxy)?;
        Ok(Loader { globals, registry })
    }

    /// Runs a library's compiled code, and returns its functions. They see `script_globals` when they are called.
    pub(crate) fn load(
        &self,
        lua: &Lua,
        context: &Rc<Context>,
        chunk: &Function,
        script_globals: &Table,
    ) -> Outcome<Vec<(Registration, RegistryKey)>> {
        let (environment, metatable) = sandbox::read_only_view(lua, context, &self.globals)?;
        chunk.set_environment(environment)?;

        self.registry.replace(Some(Registry::default()));
        let outcome = context.invoke(lua, chunk, ());
        let registry = self.registry.take().expect("only the loader ends a load");
        outcome?;

        metatable.raw_set("__index", script_globals)?;
        Ok(registry.functions)
    }
}

/// Implements `redis.register_function`.
fn register(call: &Call<'_>, registry: &RefCell<Option<Registry>>) -> Outcome<()> {
    let (registration, callback) = parse_registration(call)?;
    let Some(registry) = &mut *registry.borrow_mut() else {
        return refuse(call, "redis.register_function can only be called on FUNCTION LOAD command");
    };
    if !is_name(registration.name.as_bytes()) {
        return refuse(call, &format!("Function {NAME_RULE}"));
    }
    if !registry.names.insert(registration.name.to_ascii_lowercase()) {
        return refuse(call, "Function already exists in the library");
    }

    let text_bytes = 2 * registration.name.len() + registration.description.as_ref().map_or(0, Vec::len);
    registry.bytes += text_bytes + REGISTRATION_BYTES;
    call.limits.spend(text_bytes)?;
    call.limits.allow_bytes(registry.bytes)?;
    registry.functions.push((registration, call.lua.create_registry_value(callback)?));
    Ok(())
}

/// Parses either a name and a callback, or a table of named arguments.
fn parse_registration(call: &Call<'_>) -> Outcome<(Registration, Function)> {
    match (call.count(), call.value(1)) {
        (1, Value::Table(arguments)) => parse_named(call, arguments),
        (1, _) => refuse(
            call,
            "calling redis.register_function with a single argument is only applicable to Lua table (representing named \
             arguments).",
        ),
        (2, name) => match (Text::of(name), call.value(2).as_function()) {
            (None, _) => refuse(call, "first argument to redis.register_function must be a string"),
            (_, None) => refuse(call, "second argument to redis.register_function must be a function"),
            (Some(name), Some(callback)) => {
                let name = String::from_utf8_lossy(&name).into_owned();
                Ok((Registration { name, ..Registration::default() }, callback.clone()))
            }
        },
        _ => refuse(call, "wrong number of arguments to redis.register_function"),
    }
}

fn parse_named(call: &Call<'_>, arguments: &Table) -> Outcome<(Registration, Function)> {
    let mut registration = Registration::default();
    let mut name = None;
    let mut callback = None;
    for pair in arguments.pairs::<Value, Value>() {
        call.limits.spend_values(2)?;
        let (key, value) = pair?;
        let Some(key) = Text::of(&key) else {
            return refuse(call, "named argument key given to redis.register_function is not a string");
        };

        let key = String::from_utf8_lossy(&key).to_ascii_lowercase();
        match (key.as_str(), Text::of(&value), value) {
            ("function_name", Some(text), _) => name = Some(String::from_utf8_lossy(&text).into_owned()),
            ("description", Some(text), _) => registration.description = Some(text.to_vec()),
            ("callback", _, Value::Function(function)) => callback = Some(function),
            ("flags", _, Value::Table(flags)) => registration.flags = parse_flags(call, &flags)?,
            ("function_name" | "description", ..) => {
                return refuse(call, &format!("{key} argument given to redis.register_function must be a string"));
            }
            ("callback", ..) => {
                return refuse(call, "callback argument given to redis.register_function must be a function");
            }
            ("flags", ..) => {
                return refuse(
                    call,
                    "flags argument to redis.register_function must be a table representing function flags",
                );
            }
            _ => return refuse(call, "unknown argument given to redis.register_function"),
        }
    }

    match (name, callback) {
        (None, _) => refuse(call, "redis.register_function must get a function name argument"),
        (_, None) => refuse(call, "redis.register_function must get a callback argument"),
        (Some(name), Some(callback)) => Ok((Registration { name, ..registration }, callback)),
    }
}

fn parse_flags(call: &Call<'_>, flags: &Table) -> Outcome<Vec<&'static str>> {
    let mut given = BTreeSet::new();
    for flag in flags.sequence_values::<Value>() {
        call.limits.spend_values(1)?;
        let flag = Text::of(&flag?);
        let index = flag.and_then(|flag| FLAGS.iter().position(|known| flag.eq_ignore_ascii_case(known.as_bytes())));
        let Some(index) = index else { return refuse(call, "unknown flag given") };
        given.insert(index);
    }
    Ok(given.into_iter().map(|index| FLAGS[index]).collect())
}

/// Raises an error without a line number, as Redis does.
fn refuse<T>(call: &Call<'_>, text: &str) -> Outcome<T> {
    raise(call.string(text.as_bytes())?)
}
