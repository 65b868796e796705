//! Runs a job, which is a group of requests, once in an optimistic transaction. A failing script rolls back only its
//! own writes. This code does not use the session, so it can run on any thread.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use kvd_engine::{Position, Scope};
use kvd_redis::{Action, Credentials, Eval, Plan, Source};
use kvd_resp::encode::{Output, Protocol};
use kvd_resp::error::NO_SCRIPT;
use kvd_resp::parse::Request;
use kvd_rest::authorization::ClientCredentials;
use kvd_script::{Callee, Digest, Failure, Interpreter, Run, Script};
use kvd_store::{Optimistic, Principal, SMALL_BYTES};
use kvd_types::Error;
use tokio::time::Instant;

use super::commands::{Context, plan};
use super::history::{CodeId, History};
use super::memory::LuaMemory;
use super::types::{ClientContext, Job, JobResult, Planned, Stop};
use crate::resp::scripts::{Cache, CachedScript, Handle, check_size};
use crate::resp::shared::Shared;
use crate::state::ServerState;

/// The largest capacity, in bytes, of a buffer that is kept for reuse.
pub(crate) const KEPT_BYTES_MAX: usize = 256 << 10;

/// The memory that a script may allocate on a worker thread, in bytes. It is small enough that no single instruction can take
/// long.
const BRIEF_MEMORY_BYTES: usize = 2 << 20;

const TOO_MANY_VALUES: &str = "ERR the script passed too many values to or from a library function, and has changed nothing; \
    use at most 7900 values in one call";

const NO_FUNCTION: &str = "ERR Function not found";

const FUNCTION_MAY_WRITE: &str = "ERR Can not execute a script with write flag using *_ro command.";

/// The Lua code that a request runs.
#[derive(Clone, Copy)]
enum Code<'a> {
    Script(&'a Script),
    Function(&'a Callee<'a>),
}

/// Runs the jobs of one thread.
pub(crate) struct Runner {
    shared: Arc<Shared>,
    /// The command context, which is shared with the Lua interpreter so that scripts can run commands.
    context: Rc<RefCell<Context>>,
    /// The Lua interpreter, which is created when the first script runs.
    interpreter: Option<Interpreter>,
    scripts: Cache,
    history: History,
    /// A reusable buffer for the next job's responses.
    output: Output,
    /// A reusable buffer for a script's response.
    reply: Vec<u8>,
}

impl Runner {
    /// Creates a runner for a worker thread.
    pub(crate) fn new(shared: &Arc<Shared>) -> Runner {
        Runner {
            shared: Arc::clone(shared),
            context: Rc::new(RefCell::new(Context::new(shared))),
            interpreter: None,
            scripts: Cache::default(),
            history: History::default(),
            output: Output::default(),
            reply: Vec::new(),
        }
    }

    /// Creates a runner for one job on a blocking thread. `stop` is the job's cancellation flag.
    pub(crate) fn for_long_job(shared: &Arc<Shared>, stop: Arc<AtomicBool>, lua_memory: LuaMemory) -> Runner {
        let runner = Runner::new(shared);
        runner.context.borrow_mut().limit.stop = Some(stop);
        runner.context.borrow_mut().limit.lua_memory = Some(lua_memory);
        runner
    }

    /// Keeps an empty output buffer for the next job, unless it is too large.
    pub(crate) fn reuse(&mut self, output: Output) {
        if output.capacity() <= KEPT_BYTES_MAX {
            self.output = output;
        }
    }

    /// Runs a job once in `transaction`, and calls `may_commit` with the size of its output just before committing.
    /// On error, nothing is committed.
    pub(crate) fn run(
        &mut self,
        transaction: Box<Optimistic>,
        job: &Job<'_>,
        client: ClientContext,
        may_commit: impl FnOnce(usize) -> bool,
    ) -> (Box<Optimistic>, Result<JobResult, Stop>) {
        self.context.borrow_mut().transaction.0 = Some(transaction);
        let result = self.try_run(job, client, may_commit);
        let mut context = self.context.borrow_mut();
        context.end();

        self.history.end_run(&result);
        (context.transaction.0.take().expect("a run has a transaction"), result)
    }

    fn try_run(
        &mut self,
        job: &Job<'_>,
        client: ClientContext,
        may_commit: impl FnOnce(usize) -> bool,
    ) -> Result<JobResult, Stop> {
        let mut output = std::mem::take(&mut self.output);
        let mut deferred = Vec::new();
        output.set_protocol(client.protocol);

        let checks_hold = self.context.borrow_mut().begin(job, client)?;
        let requests = if checks_hold { job.requests } else { &[] };
        for (index, request) in requests.iter().enumerate() {
            if !self.step(request, job.planned, &mut output)? {
                deferred.push((output.len(), index));
            }

            // The other commands of a transaction may rely on this one, and Redis would have run it.
            let exceeded_limit = self.context.borrow_mut().exceeded_limit.take();
            if let Some(error) = exceeded_limit
                && job.requests.len() > 1
            {
                return Err(Stop::Refused(error));
            }

            let context = self.context.borrow();
            context.transaction.check_work(output.len())?;
            self.shared.server.config.limits.check_answer(index + 1, output.len()).map_err(Error::from)?;
            if output.len() > SMALL_BYTES {
                context.reserve_copies(output.len().min(output.held_bytes()))?;
            }
            if index + 1 < job.requests.len() {
                context.limit.check()?;
            }
        }

        if !may_commit(output.len()) {
            return Err(Stop::Time);
        }

        let mut context = self.context.borrow_mut();
        let is_tracking = context.client.is_tracking;
        let written = if is_tracking { context.transaction.written().cloned().collect() } else { Vec::new() };
        let needs_turn = !context.messages.is_empty() && job.supplied.is_none();
        let turn = needs_turn
            .then(|| self.shared.take_turn(context.transaction.partition(), context.transaction.start_revision()));
        let (position, write_set) = match job.supplied {
            Some(_) => (Position::NONE, Some(context.transaction.take_write_set()?)),
            // Validate the reads of a tracking client. A key that changed after it was read but before it was tracked would
            // cause no invalidation.
            None => (context.commit(is_tracking)?, None),
        };

        let messages = std::mem::take(&mut context.messages);
        let database = context.client.database;
        let scripts_after_flush = context.scripts_after_flush.take();
        Ok(JobResult {
            position,
            write_set,
            written,
            checks_hold,
            output,
            deferred,
            messages,
            turn,
            scripts_after_flush,
            database,
        })
    }

    /// Executes one request. Returns false if the session must execute it instead.
    fn step(&mut self, request: &Request<'_>, planned: Option<Planned<'_>>, output: &mut Output) -> Result<bool, Stop> {
        let mut context = self.context.borrow_mut();
        context.transaction.check_work(request.kept_bytes())?;

        if let Some(Planned { spec, plan: plan @ Plan::Action(Action::Eval(eval)) }) = planned {
            let authorized = context.authorize(spec, plan).map_err(|refusal| Failure::Error(refusal.into_owned()));
            drop(context);
            let result = authorized.and_then(|()| self.eval(eval, output));
            return self.report(result, output).map(|()| true);
        }

        let planned = plan(&request.in_database(context.client.database));
        let result = match planned.and_then(|(spec, plan)| context.authorize(spec, &plan).map(|()| plan)) {
            Ok(Plan::Action(Action::Eval(eval))) => {
                drop(context);
                self.eval(&eval, output)
            }
            Ok(Plan::Action(Action::ScriptLoad(text))) => {
                drop(context);
                self.load(text, true).map(|script| output.bulk(script.digest().to_string().as_bytes()))
            }
            Ok(Plan::Action(Action::Hello(hello))) => {
                // The session writes the reply, but the later replies of this job must already use the new protocol.
                let principal = &context.client.principal;
                if let Some(protocol) = hello.protocol
                    && hello.credentials.is_none_or(|credentials| accepts(&self.shared.server, principal, credentials))
                {
                    output.set_protocol(protocol);
                }
                return Ok(false);
            }
            Ok(plan) => return context.run(plan, output),
            Err(refusal) => Err(Failure::Error(refusal.into_owned())),
        };
        self.report(result, output).map(|()| true)
    }

    /// Writes the error of a request that has failed, or stops the run if the request must be repeated.
    fn report(&self, result: Result<(), Failure>, output: &mut Output) -> Result<(), Stop> {
        match result {
            Ok(()) => {}
            Err(Failure::Error(text)) => output.error(&text),
            Err(Failure::Memory) => {
                let error = self.context.borrow().out_of_memory()?;
                output.error(&error);
                self.context.borrow_mut().exceeded_limit = Some(error.into());
            }
            Err(Failure::Stack) => {
                self.context.borrow().transaction.check_long()?;
                output.error(TOO_MANY_VALUES);
            }
            Err(Failure::Time | Failure::Stopped) => return Err(Stop::Time),
            Err(Failure::Halted) => return Err(self.context.borrow_mut().halted.take().expect("a halt has a reason")),
        }
        Ok(())
    }

    fn interpreter(&mut self) -> &mut Interpreter {
        self.interpreter.get_or_insert_with(|| {
            let bytes_max = self.context.borrow().limit.lua_memory.map_or(BRIEF_MEMORY_BYTES, LuaMemory::bytes);
            Interpreter::new(self.context.clone(), bytes_max, &self.shared.scripts.compiled)
        })
    }

    /// Returns the script with this source, compiling and caching it if necessary. `is_loaded` is true for SCRIPT LOAD.
    pub(crate) fn load(&mut self, text: &[u8], is_loaded: bool) -> Result<Handle, Failure> {
        let has_flushed = self.context.borrow().scripts_after_flush.is_some();
        let script = match self.scripts.find_by_text(&self.shared.scripts, text) {
            Some(script) if !is_loaded && !has_flushed => return Ok(script),
            Some(script) => script,
            None => {
                let script = Script::new(text).map_err(Failure::Error)?;
                self.interpreter().compile(&script)?;
                Rc::new(Arc::new(script))
            }
        };

        if let Some(cached) = &mut self.context.borrow_mut().scripts_after_flush {
            check_size(&script).map_err(Failure::Error)?;
            cached.push(CachedScript { script: Arc::clone(&script), is_loaded });
        } else {
            self.shared.scripts.add(&script, is_loaded).map_err(Failure::Error)?;
        }
        Ok(script)
    }

    /// Returns the script with this hexadecimal SHA-1.
    fn find(&mut self, digest: &[u8]) -> Option<Handle> {
        match &self.context.borrow().scripts_after_flush {
            Some(cached) => CachedScript::find(cached, digest).cloned().map(Rc::new),
            None => self.scripts.find(&self.shared.scripts, Digest::parse(digest)?),
        }
    }

    /// Runs a script or a function. One that fails changes nothing.
    fn eval(&mut self, eval: &Eval<'_>, output: &mut Output) -> Result<(), Failure> {
        let script = match eval.source {
            Source::Text => self.load(eval.script, false)?,
            Source::Digest => self.find(eval.script).ok_or_else(|| Failure::Error(NO_SCRIPT.to_owned()))?,
            Source::Function => return self.call(eval, output),
        };
        if matches!(eval.source, Source::Digest) {
            script.expect_reuse();
        }

        self.run_code(Code::Script(&script), script.is_read_only(), eval, output)
    }

    fn call(&mut self, eval: &Eval<'_>, output: &mut Output) -> Result<(), Failure> {
        let catalog = self.shared.server.backend.get().expect("only a loaded store runs jobs").libraries().current();
        let (library, index) = catalog.find(eval.script).ok_or_else(|| Failure::Error(NO_FUNCTION.to_owned()))?;
        let function = &library.functions[index];
        let is_read_only = function.flags.iter().any(|flag| flag == "no-writes");
        if eval.is_read_only && !is_read_only {
            return Err(Failure::Error(FUNCTION_MAY_WRITE.to_owned()));
        }

        let is_long = self.context.borrow().limit.scope() == Scope::Long;
        let _running = is_long.then(|| self.shared.long_jobs.start_function(&function.name));
        let callee = Callee {
            catalog_id: catalog.id(),
            source: &library.source,
            digest: Digest(library.digest),
            index,
            name: &function.name,
        };
        self.run_code(Code::Function(&callee), is_read_only, eval, output)
    }

    /// Runs code once, and rolls back its writes and messages if it fails. `is_read_only` is the code's own flag.
    fn run_code(
        &mut self,
        code: Code<'_>,
        is_read_only: bool,
        eval: &Eval<'_>,
        output: &mut Output,
    ) -> Result<(), Failure> {
        let code_id = match code {
            Code::Script(script) => CodeId { digest: script.digest(), function: 0 },
            Code::Function(callee) => CodeId { digest: callee.digest, function: callee.index },
        };
        if self.history.start_call(code_id, || self.shared.long_jobs.has_capacity()) == Scope::Long {
            return Err(Failure::Time);
        }

        let mut context = self.context.borrow_mut();
        let database = context.client.database;
        let messages = context.messages.len();
        context.transaction.savepoint();
        context.is_read_only = eval.is_read_only || is_read_only;
        context.has_keys = !eval.keys().is_empty();
        if let Some(key) = eval.keys().first() {
            context.transaction.prefetch(database, key);
        }

        let run = Run {
            keys: eval.keys(),
            arguments: eval.arguments(),
            is_resp3: output.protocol() == Protocol::Resp3,
            seed: context.random(),
            deadline: context.limit.deadline.earliest(),
            stop: context.limit.stop.clone(),
            reply_bytes_max: context.limit.lua_memory.map_or(Scope::BRIEF_BYTES_MAX, LuaMemory::bytes),
        };
        drop(context);

        let mut reply = std::mem::take(&mut self.reply);
        let result = match code {
            Code::Script(script) => self.interpreter().run(script, &run, &mut reply),
            Code::Function(callee) => self.interpreter().call(callee, &run, &mut reply),
        };
        if reply.contains(&b'-') {
            output.note_foreign_replies();
        }
        let returned_error = reply.starts_with(b"-");
        if reply.len() < KEPT_BYTES_MAX {
            output.extend(&reply);
            reply.clear();
            self.reply = reply;
        } else {
            output.append(reply);
        }

        let mut context = self.context.borrow_mut();
        if result.is_ok() && !returned_error {
            // The script has handled any error of its commands.
            context.exceeded_limit = None;
        }
        // A SELECT inside a script does not affect the client.
        context.client.database = database;
        if result.is_err() {
            context.transaction.rollback_to_savepoint();
            context.messages.truncate(messages);
        }
        result
    }
}

/// Returns whether HELLO will accept these credentials.
fn accepts(server: &ServerState, principal: &Principal, credentials: Credentials<'_>) -> bool {
    let claim = ClientCredentials { name: credentials.user.map(<[u8]>::to_vec), secret: credentials.password.to_vec() };
    let address = match principal {
        Principal::Authenticated(user) => user.address,
        _ => None,
    };

    server.auth.cache().read(|authenticator| {
        if authenticator.requires_auth() {
            authenticator.find(&claim, address, Instant::now()).is_some()
        } else {
            credentials.user == Some(b"default")
        }
    })
}
