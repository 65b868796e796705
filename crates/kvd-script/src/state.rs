//! A Lua state, which compiles and runs scripts and functions.
//!
//! The code that a state has compiled does not count towards the memory limit of a run, and does not make a run slower. Garbage
//! is collected incrementally between the runs, so that the pauses do not grow with the code either.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt::Display;
use std::rc::Rc;
use std::time::Duration;

use mlua::{Error, Function, HookTriggers, Lua, LuaOptions, LuaString, RegistryKey, StdLib, Table, Value, VmState};

use crate::context::{Chunk, Context, cause, script_line};
use crate::convert::{self, Fields, Writer};
use crate::fault::{Fault, Outcome, fail};
use crate::function::{self, Callee, Loader, Registration};
use crate::hook;
use crate::limits::{GARBAGE_BYTES_MIN, RunLimits, instructions_between_hooks};
use crate::native::{self, Call, Text, until_nul};
use crate::run::{Failure, Host, HostSlot, Run};
use crate::sandbox;
use crate::script::{Digest, Script};
use crate::stack::{Ending, Entry};
use crate::variables::fingerprint;

/// The size up to which a script compiles within a few milliseconds in the worst case.
pub(crate) const SHORT_TEXT_BYTES_MAX: usize = 8 << 10;
/// The size of compiled code from which a state gets no further code. States are evicted as a whole, so they should be small.
const FULL_CODE_BYTES: usize = 512 << 10;
/// The memory that the variables of libraries may keep between runs, in addition to twice the size of the code.
const VARIABLES_BYTES_MAX: usize = 2 << 20;
/// The allocation for which Lua's own collector would perform one step.
const COLLECTION_STEP_BYTES: usize = 1 << 10;
/// The number of steps that a collection advances after a run that has allocated little. They take about 0.1 ms.
const COLLECTION_STEPS_MIN: usize = 32;
/// The additional time for a run that must first compile a longer script. Without it, runs with a short deadline would never get
/// the script into the cache.
const COMPILE_ALLOWANCE: Duration = Duration::from_millis(4);
/// The size of the chunks fed to the compiler. The deadline is checked between chunks, because some scripts take
/// quadratic time to compile.
const PIECE_BYTES: usize = 256;
/// Lua's memory overhead for each string in an array.
const ELEMENT_BYTES: usize = 64;

fn failure(error: &Error) -> Failure {
    match cause(error) {
        Error::MemoryError(_) | Error::StackError => Failure::Memory,
        other => Failure::Error(format!("ERR {}", printable(other.to_string().as_bytes()))),
    }
}

fn printable(text: &[u8]) -> String {
    String::from_utf8_lossy(&convert::one_line(until_nul(text))).into_owned()
}

/// A function of a loaded library.
struct Registered {
    function: RegistryKey,
    calls: Cell<u64>,
    /// The [`fingerprint`] of the function before a recent call.
    fingerprint: Cell<Option<u64>>,
}

pub(crate) struct State {
    host: Rc<RefCell<HostSlot>>,
    context: Rc<Context>,
    fields: Rc<Fields>,
    /// Compiled scripts and libraries. They are kept in the Lua registry because mlua supports only 8,000 handles.
    compiled: BTreeMap<Digest, RegistryKey>,
    /// The functions of the libraries whose code has run.
    libraries: BTreeMap<Digest, Vec<Registered>>,
    /// The [`Callee::catalog_id`] of those libraries.
    catalog_id: u64,
    /// The library and the index of the function that the current run has called.
    called: Option<(Digest, usize)>,
    /// Whether the last run has ended in the code that registers a library's functions.
    is_loading_library: bool,
    /// An estimate of the memory of the compiled code and the loaded libraries.
    code_bytes: usize,
    /// The memory of the state without any code.
    empty_bytes: usize,
    /// The memory usage at which the next incremental collection starts.
    collect_at_bytes: usize,
    is_collecting: bool,
    /// Whether a run has failed inside Lua or mlua, after which the state is not used again.
    is_damaged: bool,
    loader: Loader,
    /// The real globals table, which scripts see through a read-only proxy.
    globals: Table,
    /// The names of the globals that hold a run's keys and arguments.
    keys_name: LuaString,
    arguments_name: LuaString,
    /// Whether `globals` may have the entries `KEYS` and `ARGV`, which a function must not see.
    has_inputs: Cell<bool>,
    /// The chunk names of scripts and of libraries. They are kept alive here because Lua's parser does not protect them from
    /// the garbage collector.
    chunk_names: [LuaString; 2],
    /// Lua's original `load` and `tostring`.
    load: Function,
    tostring: Function,
    /// The handler for uncaught errors. It records `error_line` before the stack is unwound.
    note_line: Function,
    error_line: Rc<Cell<Option<usize>>>,
    lua: Lua,
}

// SAFETY: neither Lua nor mlua ties a state to a thread. They are not `Send` because of their `Rc`s, and so is this type. All
// clones of those `Rc`s, including mlua's handles, are owned by the state, and its methods return none. The only `Rc` from
// outside is the host, which `execute` removes before it returns. If a run panics, its caller drops the state on the same thread.
unsafe impl Send for State {}

impl State {
    /// Creates a state for runs with about this memory limit.
    pub(crate) fn new(memory_bytes_max: usize) -> Result<State, Failure> {
        State::build(memory_bytes_max).map_err(|error| failure(&error))
    }

    fn build(memory_bytes_max: usize) -> mlua::Result<State> {
        let slot = Rc::new(RefCell::new(HostSlot(None)));
        let host: Rc<RefCell<dyn Host>> = slot.clone();
        let lua = Lua::new_with(StdLib::STRING | StdLib::TABLE | StdLib::MATH, LuaOptions::new())?;
        let context = Rc::new(Context::new(&lua, Rc::clone(&host))?);
        let fields = Rc::new(Fields::new(&lua)?);
        let stock = |name: &str| lua.globals().raw_get::<Function>(name);
        let load = stock("load")?;
        let tostring = stock("tostring")?;
        let globals = sandbox::build(&lua, &context, &fields, &host)?;
        let loader = Loader::new(&lua, &context, &globals)?;

        let error_line = Rc::new(Cell::new(None));
        let line = Rc::clone(&error_line);
        let note_line = lua.create_function(move |lua, error: Value| {
            line.set((1..16).find_map(|level| script_line(lua, level)));
            Ok(error)
        })?;
        let chunk_name = |chunk: Chunk| lua.create_string(format!("@{}", chunk.name()));
        let chunk_names = [chunk_name(Chunk::Script)?, chunk_name(Chunk::Library)?];

        let keys_name = lua.create_string("KEYS")?;
        let arguments_name = lua.create_string("ARGV")?;

        let hooked = Rc::clone(&context);
        let triggers = HookTriggers::new().every_nth_instruction(instructions_between_hooks(memory_bytes_max));
        // Coroutines inherit only the global hook.
        lua.set_global_hook(triggers, move |lua, _| match hooked.limits.on_hook(lua) {
            Ok(()) => Ok(VmState::Continue),
            Err(fault) => Err(hooked.throw(lua, fault, 0)),
        })?;
        hook::install(&lua)?;

        Ok(State {
            host: slot,
            context,
            fields,
            compiled: BTreeMap::new(),
            libraries: BTreeMap::new(),
            catalog_id: 0,
            called: None,
            is_loading_library: false,
            code_bytes: 0,
            empty_bytes: lua.used_memory(),
            collect_at_bytes: lua.used_memory() + GARBAGE_BYTES_MIN,
            is_collecting: false,
            is_damaged: false,
            loader,
            globals,
            keys_name,
            arguments_name,
            has_inputs: Cell::new(false),
            chunk_names,
            load,
            tostring,
            note_line,
            error_line,
            lua,
        })
    }

    pub(crate) fn has_compiled(&self, digest: Digest) -> bool {
        self.compiled.contains_key(&digest)
    }

    /// Returns whether a function of this library can be called without running the library's code first.
    pub(crate) fn has_library(&self, digest: Digest, catalog_id: u64) -> bool {
        self.catalog_id == catalog_id && self.libraries.contains_key(&digest)
    }

    pub(crate) fn is_loading_library(&self) -> bool {
        self.is_loading_library
    }

    /// Returns whether more code may be added.
    pub(crate) fn has_capacity(&self) -> bool {
        self.code_bytes < FULL_CODE_BYTES
    }

    pub(crate) fn used_bytes(&self) -> usize {
        self.lua.used_memory()
    }

    /// Returns the memory that the state can reach before its next collection.
    pub(crate) fn idle_bytes_max(&self) -> usize {
        self.used_bytes().max(self.collect_at_bytes)
    }

    /// Calls `work` under the limits of a run. Only `work` may use the methods that return an [`Outcome`].
    pub(crate) fn execute(
        &mut self,
        host: &Rc<RefCell<dyn Host>>,
        limits: RunLimits,
        work: impl FnOnce(&mut State) -> Outcome<()>,
    ) -> Result<(), Failure> {
        self.called = None;
        self.is_loading_library = false;
        self.host.borrow_mut().0 = Some(Rc::clone(host));
        let outcome = self.context.limits.start(&self.lua, limits).and_then(|()| work(self));
        self.host.borrow_mut().0 = None;

        let abort_reason = self.context.limits.take_abort_reason();
        self.is_damaged = self.context.limits.is_damaged() || matches!(outcome, Err(Fault::Lua(_)));
        let result = match (abort_reason, outcome) {
            (Some(reason), _) => Err(reason),
            (None, Ok(())) => Ok(()),
            (None, Err(Fault::Message(text))) => Err(Failure::Error(text)),
            (None, Err(Fault::Lua(error))) => Err(failure(&error)),
            (None, Err(_)) => Err(Failure::Error("ERR error in error handling".to_owned())),
        };

        // The run may have been interrupted while it changed a variable of the library. If so, load the library again.
        let is_interrupted = !matches!(result, Ok(()) | Err(Failure::Error(_)));
        if let Some((digest, index)) = self.called
            && is_interrupted
            && !self.is_damaged
            && !self.has_original_variables(&self.libraries[&digest][index])
        {
            self.libraries.remove(&digest);
            self.lua.expire_registry_values();
        }
        result
    }

    fn fingerprint(&self, registered: &Registered) -> Option<u64> {
        fingerprint(&self.lua, self.lua.registry_value(&registered.function).ok()?)
    }

    /// Returns whether the variables of a function are known to be the same as before a recent call.
    fn has_original_variables(&self, registered: &Registered) -> bool {
        // The settings of `cjson` are not Lua values, so the fingerprint does not cover them.
        if self.context.has_changed_kept_settings.get() {
            return false;
        }

        let original = registered.fingerprint.get();
        original.is_some() && original == self.fingerprint(registered)
    }

    pub(crate) fn compile_script(&mut self, script: &Script) -> Outcome<()> {
        self.prepare(Chunk::Script, script.digest(), script.code())
    }

    /// Runs a library's code, and returns the functions that it registers.
    pub(crate) fn inspect(&mut self, digest: Digest, source: &[u8]) -> Outcome<Vec<Registration>> {
        let functions = self.load_library(digest, source)?;
        Ok(functions.into_iter().map(|(registration, _)| registration).collect())
    }

    /// Compiles and caches code, unless it is cached already.
    fn prepare(&mut self, chunk: Chunk, digest: Digest, code: &[u8]) -> Outcome<()> {
        self.context.chunk.set(chunk);
        if self.compiled.contains_key(&digest) {
            return Ok(());
        }

        if code.len() > SHORT_TEXT_BYTES_MAX {
            self.context.limits.extend_deadline(COMPILE_ALLOWANCE);
        }
        let used_before = self.used_bytes();
        let function = self.compile(code)?;
        self.compiled.insert(digest, self.lua.create_registry_value(function)?);
        self.add_code(used_before)
    }

    /// Counts the memory that was added since `used_before` as code. The run's result then does not depend on whether the code
    /// was compiled already.
    fn add_code(&mut self, used_before: usize) -> Outcome<()> {
        self.code_bytes += self.used_bytes().saturating_sub(used_before);
        self.context.limits.reset_memory(&self.lua)
    }

    fn compile(&self, code: &[u8]) -> Outcome<Function> {
        self.context.limits.allow_bytes(code.len())?;

        // The leading space prevents Lua from interpreting the script as bytecode.
        let text = Rc::new([b" ", code].concat());
        // The reader lives until the next collection, and Lua does not count its memory, so it must not own the text.
        let borrowed = Rc::downgrade(&text);
        let position = Cell::new(0);
        let read = move |call: &Call<'_>| {
            call.limits.check()?;
            let text = borrowed.upgrade().unwrap_or_default();
            let end = text.len().min(position.get() + PIECE_BYTES);
            call.string(&text[position.replace(end)..end])
        };
        let read = native::function(&self.lua, &self.context, Box::new(read))?;

        let chunk = self.context.chunk.get();
        match self.load.call((read, &self.chunk_names[chunk as usize]))? {
            (Some(function), _) => Ok(function),
            (None, error) => {
                let text = self.describe(&self.context.caught(&self.lua, error)?)?;
                let what = if chunk == Chunk::Script { "script (new function)" } else { "function" };
                fail(format!("ERR Error compiling {what}: {text}"))
            }
        }
    }

    /// Runs a library's code, and returns its functions.
    fn load_library(&mut self, digest: Digest, source: &[u8]) -> Outcome<Vec<(Registration, RegistryKey)>> {
        self.prepare(Chunk::Library, digest, function::code(source))?;
        let chunk = self.lua.registry_value(&self.compiled[&digest])?;

        let used_before = self.used_bytes();
        self.is_loading_library = true;
        let functions = match self.loader.load(&self.lua, &self.context, &chunk, &self.globals) {
            Err(Fault::Value(error)) => {
                return fail(format!("ERR Error registering functions: ERR {}", self.describe(&error)?));
            }
            loaded => loaded?,
        };
        self.is_loading_library = false;
        self.add_code(used_before)?;
        Ok(functions)
    }

    pub(crate) fn run(&mut self, script: &Script, run: &Run<'_>, reply: &mut Vec<u8>) -> Outcome<()> {
        let digest = script.digest();
        self.prepare(Chunk::Script, digest, script.code())?;
        self.check_inputs(run)?;

        self.has_inputs.set(true);
        self.enter(&self.compiled[&digest], Some(&self.globals), &digest, run, reply)
    }

    pub(crate) fn call(&mut self, callee: &Callee<'_>, run: &Run<'_>, reply: &mut Vec<u8>) -> Outcome<()> {
        self.context.chunk.set(Chunk::Library);
        if std::mem::replace(&mut self.catalog_id, callee.catalog_id) != callee.catalog_id {
            self.libraries.clear();
            self.lua.expire_registry_values();
        }
        if !self.libraries.contains_key(&callee.digest) {
            let functions = self.load_library(callee.digest, callee.source)?;
            let registered = |(_, function)| Registered { function, calls: Cell::new(0), fingerprint: Cell::new(None) };
            self.libraries.insert(callee.digest, functions.into_iter().map(registered).collect());
        }
        self.check_inputs(run)?;

        if self.has_inputs.get() {
            self.globals.raw_set(&self.keys_name, Value::Nil)?;
            self.globals.raw_set(&self.arguments_name, Value::Nil)?;
            self.has_inputs.set(false);
        }
        let Some(registered) = self.libraries[&callee.digest].get(callee.index) else {
            return fail(format!("ERR the library has not registered the function {}; load it again", callee.name));
        };

        // The first calls may fill a cache, so the fingerprint is renewed at growing intervals.
        registered.calls.set(registered.calls.get() + 1);
        if registered.calls.get().is_power_of_two() {
            registered.fingerprint.set(self.fingerprint(registered));
        }

        self.called = Some((callee.digest, callee.index));
        self.enter(&registered.function, None, &callee.name, run, reply)
    }

    /// Calls a script or a function, and writes its result. `name` identifies it in an error.
    fn enter(
        &self,
        script: &RegistryKey,
        globals: Option<&Table>,
        name: &dyn Display,
        run: &Run<'_>,
        reply: &mut Vec<u8>,
    ) -> Outcome<()> {
        let context = &self.context;
        context.run_number.set(context.run_number.get() + 1);
        context.has_changed_kept_settings.set(false);
        context.is_resp3.set(false);
        // Spreads seeds that are close to each other over the generator's 48 bits.
        context.random.set(run.seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 16);

        let inputs = [(&self.keys_name, run.keys), (&self.arguments_name, run.arguments)];
        let entry = Entry { script, handler: &self.note_line, globals, inputs };
        let mut writer = Writer::new(context, &self.fields, run, reply);
        let run_entry = || entry.run(&self.lua, &context.limits, |string| writer.string_result(string));

        match hook::with_fast_path(&context.limits, run_entry)? {
            Ending::Written => Ok(()),
            Ending::Returned(result) => writer.result(&result),
            Ending::Raised(error) => fail(self.uncaught(name, error)?),
        }
    }

    /// Checks that a run's keys and arguments fit in the memory limit.
    fn check_inputs(&self, run: &Run<'_>) -> Outcome<()> {
        let bytes = run.keys.iter().chain(run.arguments).map(|string| string.len() + ELEMENT_BYTES).sum();
        self.context.limits.allow_bytes(bytes)
    }

    fn uncaught(&self, name: &dyn Display, error: Value) -> Outcome<String> {
        let line = self.error_line.take();
        let text = match self.context.caught(&self.lua, error)? {
            Value::Table(table) => Text::of(&table.raw_get(&self.fields.err)?)
                .map_or("ERR unknown error".to_owned(), |text| printable(&text)),
            other => format!("ERR {}", self.describe(&other)?),
        };
        let line = line.map_or("?".to_owned(), |line| line.to_string());
        Ok(format!("{text} script: {name}, on @{}:{line}.", self.context.chunk.get().name()))
    }

    fn describe(&self, value: &Value) -> Outcome<String> {
        Ok(printable(&self.tostring.call::<LuaString>(value)?.as_bytes()))
    }

    fn clear_inputs(&self) -> mlua::Result<()> {
        self.has_inputs.set(true);
        self.globals.raw_set(&self.keys_name, false)?;
        self.globals.raw_set(&self.arguments_name, false)
    }

    /// Collects some garbage if that is due. Returns false if the state must not be used again.
    pub(crate) fn prepare_for_next_run(&mut self) -> bool {
        self.is_collecting |= self.used_bytes() > self.collect_at_bytes;
        !self.is_damaged && (!self.is_collecting || self.advance_collection().unwrap_or(false))
    }

    /// Continues the collection, twice as fast as Lua would for the allocations of the last run. Returns false if the variables
    /// of libraries keep too much memory.
    fn advance_collection(&mut self) -> mlua::Result<bool> {
        let allocated_bytes = self.context.limits.allocated_bytes(&self.lua);
        let steps = COLLECTION_STEPS_MIN.max(2 * allocated_bytes / COLLECTION_STEP_BYTES);
        // mlua treats 0 as unlimited.
        self.lua.set_memory_limit(0)?;
        self.clear_inputs()?;

        for _ in 0..steps {
            if self.lua.gc_step()? {
                self.is_collecting = false;
                break;
            }
        }
        // A collection re-enables the automatic collector.
        self.lua.gc_stop();
        if self.is_collecting {
            return Ok(true);
        }

        // An incremental collection misses the garbage of the runs between its steps.
        let live_bytes_max = 2 * self.code_bytes + VARIABLES_BYTES_MAX;
        if self.used_bytes() > live_bytes_max {
            self.lua.gc_collect()?;
            self.lua.gc_stop();
        }

        let live_bytes = self.used_bytes();
        self.code_bytes = self.code_bytes.min(live_bytes.saturating_sub(self.empty_bytes));
        self.collect_at_bytes = live_bytes + self.code_bytes.max(GARBAGE_BYTES_MIN);
        Ok(live_bytes <= live_bytes_max)
    }
}
