//! Compiles function libraries, and passes those that are valid to the store.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use kvd_rest::functions::LIBRARIES_BYTES_MAX;
use kvd_script::{Digest, Failure, Halt, Host, Interpreter, Pool, Registration, library_name};
use kvd_store::{
    AuditSubject, Function, Library, LibraryChange, LibraryError, LibraryOrigin, LibraryPolicy, Store,
    change_libraries, loaded_libraries,
};

use crate::script_log::ScriptLog;
use crate::state::ServerState;

/// The Lua memory for loading a library. A server loads one library at a time.
const MEMORY_BYTES_MAX: usize = 16 << 20;

/// Stores libraries atomically, and returns their names. `store` must be the worker's own store.
pub(crate) async fn load(
    server: &ServerState,
    store: &Store,
    origin: LibraryOrigin<'_>,
    sources: Vec<Vec<u8>>,
    policy: LibraryPolicy,
) -> Result<Vec<String>, LibraryError> {
    let requested = loaded_libraries(sources.iter().filter_map(|source| library_name(source).ok()), policy);
    load_from(server, store, origin, requested, Box::new(|| Ok(sources)), policy).await
}

/// Works like [`load`], but has `read` produce the sources on a blocking thread, once the client is authorized. For
/// `requested`, see [`change_libraries`].
pub(crate) async fn load_from(
    server: &ServerState,
    store: &Store,
    origin: LibraryOrigin<'_>,
    requested: AuditSubject,
    read: Box<dyn FnOnce() -> Result<Vec<Vec<u8>>, String> + Send>,
    policy: LibraryPolicy,
) -> Result<Vec<String>, LibraryError> {
    let time_max = server.config.script.time_max;
    let prepare = move || Ok(LibraryChange::Add(compile_all(read()?, time_max)?, policy));

    let change = change_libraries(store, origin, requested, Box::new(prepare)).await?;
    let LibraryChange::Add(libraries, _) = &*change else { unreachable!("the change adds libraries") };
    Ok(libraries.iter().map(|library| library.name.clone()).collect())
}

fn compile_all(sources: Vec<Vec<u8>>, time_max: Duration) -> Result<Vec<Library>, String> {
    let deadline = Instant::now() + time_max;
    let mut bytes = 0;
    let mut count_bytes = |more: usize| {
        bytes += more;
        if bytes > LIBRARIES_BYTES_MAX {
            return Err(format!(
                "all libraries together can have at most {LIBRARIES_BYTES_MAX} bytes; pass data as arguments"
            ));
        }
        Ok(())
    };

    let mut libraries = Vec::new();
    for source in sources {
        count_bytes(source.len())?;
        let library = compile(source, deadline)?;
        for function in &library.functions {
            count_bytes(function.name.len() + function.description.as_ref().map_or(0, Vec::len))?;
        }
        libraries.push(library);
    }
    Ok(libraries)
}

fn compile(source: Vec<u8>, deadline: Instant) -> Result<Library, String> {
    let name = library_name(&source)?;
    let host = Rc::new(RefCell::new(LoadingHost::default()));
    // The library may still be rejected, so its compiled code is not kept.
    let mut interpreter = Interpreter::new(host, MEMORY_BYTES_MAX, &Pool::new(|| 0));
    let registrations = interpreter.inspect(&source, deadline).map_err(|failure| match failure {
        Failure::Error(text) => text.strip_prefix("ERR ").unwrap_or(&text).to_owned(),
        Failure::Time | Failure::Stopped | Failure::Halted => {
            "Error registering functions: ERR FUNCTION LOAD timeout".to_owned()
        }
        Failure::Memory | Failure::Stack => {
            format!(
                "the library needed more than {MEMORY_BYTES_MAX} bytes of memory to load; split it into smaller ones"
            )
        }
    })?;
    if registrations.is_empty() {
        return Err("No functions registered".to_owned());
    }

    let function = |Registration { name, description, flags }| Function {
        name,
        description,
        flags: flags.into_iter().map(str::to_owned).collect(),
    };
    let functions = registrations.into_iter().map(function).collect();
    Ok(Library { name, digest: Digest::of(&source).0, source, functions })
}

/// The host of a library that is loading, which can only log.
#[derive(Default)]
struct LoadingHost(ScriptLog);

impl Host for LoadingHost {
    fn call(&mut self, _: &[&[u8]], _: bool, _: &mut Vec<u8>) -> Result<(), Halt> {
        Err(Halt)
    }

    fn allows(&mut self, _: &[&[u8]]) -> Result<bool, String> {
        Ok(false)
    }

    fn log(&mut self, level: u8, text: &[u8]) {
        self.0.write(level, text);
    }

    fn extra_time(&self) -> Duration {
        Duration::ZERO
    }
}
