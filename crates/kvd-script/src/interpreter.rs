//! Compiles and runs scripts and functions in a Lua state. The state is created on first use. It is dropped when a run
//! exhausts its memory, or when cached scripts take up too much of it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt::Display;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use mlua::{Error, Function, HookTriggers, Lua, LuaOptions, LuaString, RegistryKey, StdLib, Table, Value, VmState};

use crate::context::{Chunk, Context, cause, script_line};
use crate::convert::{self, Fields};
use crate::fault::{Fault, Outcome, fail};
use crate::function::{self, Callee, Loader, Registration};
use crate::limits::SMALL_STATE_BYTES_MAX;
use crate::native::{self, Call, Text, until_nul};
use crate::run::{Failure, Host, Run};
use crate::sandbox;
use crate::script::{Digest, Script};
use crate::stack::Entry;

/// The time limit for compiling a script outside a run.
const COMPILE_TIME_MAX: Duration = Duration::from_secs(5);
/// The size up to which a script compiles within a few milliseconds in the worst case.
const SHORT_TEXT_BYTES_MAX: usize = 8 << 10;
/// The additional time for a run that must first compile a longer script. Without it, runs with a short deadline would never get
/// the script into the cache.
const COMPILE_ALLOWANCE: Duration = Duration::from_millis(4);
/// The size of the chunks fed to the compiler. The deadline is checked between chunks, because some scripts take
/// quadratic time to compile.
const PIECE_BYTES: usize = 256;
/// Lua's memory overhead for each string in an array.
const ELEMENT_BYTES: usize = 64;
/// The globals that hold a run's keys and arguments.
const KEYS: &str = "KEYS";
const ARGV: &str = "ARGV";

/// Runs scripts on one thread, which needs a stack of 2 MiB.
pub struct Interpreter {
    host: Rc<RefCell<dyn Host>>,
    memory_bytes_max: usize,
    state: Option<Box<State>>,
}

impl Interpreter {
    /// Creates an interpreter. The memory limit includes the libraries and the compiled scripts, so it should be at
    /// least 512 KiB. `host` is borrowed only for the duration of each call to it.
    pub fn new(host: Rc<RefCell<dyn Host>>, memory_bytes_max: usize) -> Interpreter {
        // mlua treats 0 as unlimited.
        Interpreter { host, memory_bytes_max: memory_bytes_max.max(1), state: None }
    }

    /// Compiles a script and caches the result, with a timeout of 5 s. Interpreters limited to 2 MiB or less must
    /// return quickly, so they reject scripts larger than 8 KiB with [`Failure::Time`].
    pub fn compile(&mut self, script: &Script) -> Result<(), Failure> {
        if self.memory_bytes_max <= SMALL_STATE_BYTES_MAX && script.code().len() > SHORT_TEXT_BYTES_MAX {
            return Err(Failure::Time);
        }
        self.with_state(Instant::now() + COMPILE_TIME_MAX, None, |state| {
            state.prepare(Chunk::Script, script.digest(), script.code())
        })
    }

    /// Runs a script and appends its result to `reply` as RESP. On failure, `reply` is unchanged.
    pub fn run(&mut self, script: &Script, run: &Run<'_>, reply: &mut Vec<u8>) -> Result<(), Failure> {
        let start = reply.len();
        self.with_state(run.deadline, run.stop.clone(), |state| state.run(script, run, reply))
            .inspect_err(|_| reply.truncate(start))
    }

    /// Runs a library's code, and returns the functions that it registers.
    pub fn inspect(&mut self, source: &[u8], deadline: Instant) -> Result<Vec<Registration>, Failure> {
        let mut registrations = Vec::new();
        self.with_state(deadline, None, |state| {
            let functions = state.load_library(Digest::of(source), source)?;
            registrations.extend(functions.into_iter().map(|(registration, _)| registration));
            Ok(())
        })?;
        Ok(registrations)
    }

    /// Works like [`run`](Self::run) for a function of a library that has passed [`inspect`](Self::inspect).
    pub fn call(&mut self, callee: &Callee<'_>, run: &Run<'_>, reply: &mut Vec<u8>) -> Result<(), Failure> {
        let start = reply.len();
        let result = self.with_state(run.deadline, run.stop.clone(), |state| state.call(callee, run, reply));
        if let Err(failure) = &result {
            reply.truncate(start);

            // The run may have been interrupted while it changed a variable of the library, so load the library again.
            if let Some(state) = self.state.as_mut().filter(|_| !matches!(failure, Failure::Error(_))) {
                state.libraries.remove(&callee.digest);
                state.lua.expire_registry_values();
            }
        }
        result
    }

    /// Returns the number of bytes that Lua currently has allocated.
    pub fn memory_bytes(&self) -> usize {
        self.state.as_ref().map_or(0, |state| state.lua.used_memory())
    }

    fn with_state(
        &mut self,
        mut deadline: Instant,
        stop: Option<Arc<AtomicBool>>,
        work: impl FnOnce(&mut State) -> Outcome<()>,
    ) -> Result<(), Failure> {
        let mut state = match self.state.take() {
            Some(state) => state,
            None => {
                // Exclude the creation of the state from the time limit, so that the first script does not time out
                // because of it.
                let start = Instant::now();
                let state = State::new(&self.host, self.memory_bytes_max).map_err(|error| failure(&error))?;
                deadline += start.elapsed();
                Box::new(state)
            }
        };

        state.context.limits.start(deadline, stop);
        let outcome = work(&mut state);

        let result = match (state.context.limits.take_abort_reason(), outcome) {
            (Some(reason @ (Failure::Memory | Failure::Stack)), _) => return Err(reason),
            (Some(reason), _) => Err(reason),
            (None, Ok(())) => Ok(()),
            (None, Err(Fault::Message(text))) => Err(Failure::Error(text)),
            (None, Err(Fault::Lua(error))) => return Err(failure(&error)),
            (None, Err(_)) => Err(Failure::Error("ERR error in error handling".to_owned())),
        };

        self.state = state.shrink().then_some(state);
        result
    }
}

fn failure(error: &Error) -> Failure {
    match cause(error) {
        Error::MemoryError(_) | Error::StackError => Failure::Memory,
        other => Failure::Error(format!("ERR {}", printable(other.to_string().as_bytes()))),
    }
}

fn printable(text: &[u8]) -> String {
    String::from_utf8_lossy(&convert::one_line(until_nul(text))).into_owned()
}

struct State {
    context: Rc<Context>,
    fields: Rc<Fields>,
    /// Compiled scripts and libraries. They are kept in the Lua registry because mlua supports only 8,000 handles.
    compiled: BTreeMap<Digest, RegistryKey>,
    /// The functions of the libraries whose code has run.
    libraries: BTreeMap<Digest, Vec<RegistryKey>>,
    /// The [`Callee::catalog_id`] of those libraries.
    catalog_id: u64,
    loader: Loader,
    /// The real globals table, which scripts see through a read-only proxy.
    globals: Table,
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

impl State {
    fn new(host: &Rc<RefCell<dyn Host>>, memory_bytes_max: usize) -> mlua::Result<State> {
        let lua = Lua::new_with(StdLib::STRING | StdLib::TABLE | StdLib::MATH, LuaOptions::new())?;
        let context = Rc::new(Context::new(&lua, Rc::clone(host), memory_bytes_max)?);
        let fields = Rc::new(Fields::new(&lua)?);
        let stock = |name: &str| lua.globals().raw_get::<Function>(name);
        let load = stock("load")?;
        let tostring = stock("tostring")?;
        let globals = sandbox::build(&lua, &context, &fields, host)?;
        let loader = Loader::new(&lua, &context, &globals)?;

        let error_line = Rc::new(Cell::new(None));
        let line = Rc::clone(&error_line);
        let note_line = lua.create_function(move |lua, error: Value| {
            line.set((1..16).find_map(|level| script_line(lua, level)));
            Ok(error)
        })?;
        let chunk_name = |chunk: Chunk| lua.create_string(format!("@{}", chunk.name()));
        let chunk_names = [chunk_name(Chunk::Script)?, chunk_name(Chunk::Library)?];

        let hooked = Rc::clone(&context);
        let triggers = HookTriggers::new().every_nth_instruction(context.limits.instructions_between_hooks());
        // Coroutines inherit only the global hook.
        lua.set_global_hook(triggers, move |lua, _| match hooked.limits.on_hook(lua) {
            Ok(()) => Ok(VmState::Continue),
            Err(fault) => Err(hooked.throw(lua, fault, 0)),
        })?;

        lua.set_memory_limit(memory_bytes_max)?;
        Ok(State {
            context,
            fields,
            compiled: BTreeMap::new(),
            libraries: BTreeMap::new(),
            catalog_id: 0,
            loader,
            globals,
            has_inputs: Cell::new(false),
            chunk_names,
            load,
            tostring,
            note_line,
            error_line,
            lua,
        })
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
        let function = self.compile(code)?;
        self.compiled.insert(digest, self.lua.create_registry_value(function)?);
        Ok(())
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
        match self.loader.load(&self.lua, &self.context, &chunk, &self.globals) {
            Err(Fault::Value(error)) => {
                fail(format!("ERR Error registering functions: ERR {}", self.describe(&error)?))
            }
            loaded => loaded,
        }
    }

    fn run(&mut self, script: &Script, run: &Run<'_>, reply: &mut Vec<u8>) -> Outcome<()> {
        let digest = script.digest();
        self.prepare(Chunk::Script, digest, script.code())?;
        self.make_room_for(run)?;

        self.has_inputs.set(true);
        self.enter(&self.compiled[&digest], Some(&self.globals), &digest, run, reply)
    }

    fn call(&mut self, callee: &Callee<'_>, run: &Run<'_>, reply: &mut Vec<u8>) -> Outcome<()> {
        self.context.chunk.set(Chunk::Library);
        if std::mem::replace(&mut self.catalog_id, callee.catalog_id) != callee.catalog_id {
            self.libraries.clear();
            self.lua.expire_registry_values();
        }
        if !self.libraries.contains_key(&callee.digest) {
            let functions = self.load_library(callee.digest, callee.source)?;
            self.libraries.insert(callee.digest, functions.into_iter().map(|(_, function)| function).collect());
        }
        self.make_room_for(run)?;

        if self.has_inputs.get() {
            self.globals.raw_set(KEYS, Value::Nil)?;
            self.globals.raw_set(ARGV, Value::Nil)?;
            self.has_inputs.set(false);
        }
        let Some(function) = self.libraries[&callee.digest].get(callee.index) else {
            return fail(format!("ERR the library has not registered the function {}; load it again", callee.name));
        };
        self.enter(function, None, &callee.name, run, reply)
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
        context.is_resp3.set(false);
        // Spreads seeds that are close to each other over the generator's 48 bits.
        context.random.set(run.seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 16);

        let inputs = [(KEYS, run.keys), (ARGV, run.arguments)];
        let entry = Entry { script, handler: &self.note_line, globals, inputs };
        match entry.run(&self.lua, &context.limits)? {
            Ok(result) => convert::write(context, &self.fields, run, &result, reply),
            Err(error) => fail(self.uncaught(name, error)?),
        }
    }

    /// Makes sure that a run's keys and arguments fit in the memory limit.
    fn make_room_for(&self, run: &Run<'_>) -> Outcome<()> {
        let limits = &self.context.limits;
        let bytes: usize = run.keys.iter().chain(run.arguments).map(|string| string.len() + ELEMENT_BYTES).sum();
        if self.lua.used_memory() + bytes > limits.idle_bytes_max() {
            self.collect()?;
            limits.allow_bytes(self.lua.used_memory() + bytes)?;
        }
        Ok(())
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

    /// Frees the input and garbage of earlier runs.
    fn collect(&self) -> mlua::Result<()> {
        self.has_inputs.set(true);
        self.globals.raw_set(KEYS, false)?;
        self.globals.raw_set(ARGV, false)?;
        self.lua.gc_collect()?;
        // A full collection re-enables the automatic collector.
        self.lua.gc_stop();
        Ok(())
    }

    /// Frees memory for the next run. Returns false if too much is still in use and the state must be replaced.
    fn shrink(&self) -> bool {
        let limits = &self.context.limits;
        self.lua.used_memory() <= limits.idle_bytes_max()
            || self.collect().is_ok() && self.lua.used_memory() <= limits.memory_bytes_max / 4
    }
}
