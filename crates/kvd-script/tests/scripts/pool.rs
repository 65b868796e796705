//! Tests that compiled code is kept, shared between threads and bounded.
//!
//! A brief interpreter cannot compile a large text, so its success shows that the pool has the code.

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use kvd_script::{Failure, Pool, Script};

use crate::rig::{Harness, LARGE, POOL_BYTES};

/// The memory limit of a worker's runs.
const BRIEF: usize = 2 << 20;

/// Returns about `bytes` bytes of code with distinct string constants, which does little work.
fn padding(seed: usize, bytes: usize) -> String {
    let constants: String = (0..bytes / 20).map(|number| format!("'{number:07} of {seed:06}',")).collect();
    format!("local function unused() return {{{constants}}} end")
}

fn script(number: usize, bytes: usize) -> Script {
    Script::new(format!("{} return {number}", padding(number, bytes)).as_bytes()).unwrap()
}

fn integer(number: usize) -> Result<Vec<u8>, Failure> {
    Ok(format!(":{number}\r\n").into_bytes())
}

/// Runs a script as the server does. Returns whether a long run had to compile it.
fn is_compiled_for_run(worker: &mut Harness, number: usize, script: &Script) -> bool {
    let result = worker.run_script(script, &[]);
    if result == Err(Failure::Time) {
        assert_eq!(Harness::with_pool(LARGE, &worker.pool).run_script(script, &[]), integer(number));
        return true;
    }
    assert_eq!(result, integer(number));
    false
}

#[test]
fn a_worker_runs_the_large_code_that_another_thread_has_compiled() {
    let pool = Pool::new(|| 64 << 20);
    let mut worker = Harness::with_pool(BRIEF, &pool);
    let script = script(7, 1 << 20);
    let library =
        format!("#!lua name=l\n{} redis.register_function('f', function() return 8 end)", padding(8, 1 << 20));
    assert_eq!(worker.run_script(&script, &[]), Err(Failure::Time));
    assert_eq!(worker.call(&library, &[]), Err(Failure::Time));

    thread::scope(|scope| {
        scope.spawn(|| {
            let mut long = Harness::with_pool(LARGE, &pool);
            assert_eq!(long.call(&library, &[]), integer(8));
            assert_eq!(long.run_script(&script, &[]), integer(7));
        });
    });

    // The garbage of these runs is several times the size of the code.
    for round in 0..100_u32 {
        let argument = round.to_le_bytes().repeat(50_000);
        assert_eq!(worker.run_script(&script, &[&argument]), integer(7));
        assert_eq!(worker.call(&library, &[&argument]), integer(8));
    }

    pool.clear();
    assert_eq!(pool.bytes(), 0);
    assert_eq!(worker.run_script(&script, &[]), Err(Failure::Time));
}

#[test]
fn large_code_neither_uses_up_nor_extends_the_memory_of_a_run() {
    let pool = Pool::new(|| 64 << 20);
    let text = format!("{} return #string.rep('x', ARGV[1])", padding(0, 1 << 20));
    let script = Script::new(text.as_bytes()).unwrap();
    assert_eq!(Harness::with_pool(LARGE, &pool).run_script(&script, &[b"1"]), integer(1));

    let mut worker = Harness::with_pool(BRIEF, &pool);
    for _ in 0..10 {
        assert_eq!(worker.run_script(&script, &[b"3000000"]), Err(Failure::Memory));
        assert_eq!(worker.run_script(&script, &[b"1500000"]), integer(1_500_000));
    }
}

#[test]
fn small_scripts_that_run_in_turn_stay_compiled() {
    let mut worker = Harness::new(BRIEF);
    let scripts: Vec<_> = (0..100).map(|number| script(number, 6_000)).collect();
    for (number, script) in scripts.iter().enumerate().cycle().take(300) {
        assert_eq!(worker.run_script(script, &[]), integer(number));
    }

    // Compiling checks the deadline at once, but these runs end before the first check.
    worker.time = Duration::ZERO;
    for (number, script) in scripts.iter().enumerate() {
        assert_eq!(worker.run_script(script, &[]), integer(number));
    }
    assert_eq!(worker.run_script(&script(100, 6_000), &[]), Err(Failure::Time));
}

#[test]
fn most_runs_find_their_code_if_the_scripts_slightly_exceed_the_pool() {
    let mut worker = Harness::new(BRIEF);
    assert!(is_compiled_for_run(&mut worker, 0, &script(0, 100_000)));
    let capacity = POOL_BYTES / worker.pool.bytes();
    worker.pool.clear();

    let scripts: Vec<_> = (0..=capacity).map(|number| script(number, 100_000)).collect();
    fastrand::seed(1);
    let mut compilations = Vec::new();
    for (number, script) in scripts.iter().enumerate().cycle().take(12 * scripts.len()) {
        compilations.push(is_compiled_for_run(&mut worker, number, script));
        assert!(worker.pool.bytes() <= POOL_BYTES);
    }

    let later_runs = &compilations[2 * scripts.len()..];
    let misses = later_runs.iter().filter(|is_compiled| **is_compiled).count();
    assert!((1..later_runs.len() * 2 / 3).contains(&misses), "{misses} of {}", later_runs.len());
}

#[test]
fn many_workers_share_the_copies_that_fit_in_the_pool() {
    let pool = Pool::new(|| POOL_BYTES);
    let mut workers: Vec<_> = (0..64).map(|_| Harness::with_pool(BRIEF, &pool)).collect();
    let script = script(1, 200_000);

    for round in 0..3 {
        for worker in &mut workers {
            let is_compiled = is_compiled_for_run(worker, 1, &script);
            assert!(round == 0 || !is_compiled);
            assert!(pool.bytes() <= POOL_BYTES);
        }
    }
}

#[test]
fn threads_take_and_evict_states_concurrently() {
    let pool = Pool::new(|| 3 << 20);
    let scripts: Vec<_> = (0..12).map(|number| script(number, if number % 2 == 0 { 70_000 } else { 20_000 })).collect();
    let run = |seed, pool: &Arc<Pool>| {
        let mut worker = Harness::with_pool(BRIEF, pool);
        let mut random = fastrand::Rng::with_seed(seed);
        for _ in 0..60 {
            let number = random.usize(..scripts.len());
            is_compiled_for_run(&mut worker, number, &scripts[number]);
        }
    };

    thread::scope(|scope| {
        for seed in 0..4 {
            let (run, pool) = (&run, &pool);
            scope.spawn(move || run(seed, pool));
        }
    });
    assert!(pool.bytes() <= 3 << 20);
    pool.clear();
    assert_eq!(pool.bytes(), 0);
}

#[test]
fn a_library_that_loads_slowly_is_loaded_by_a_long_run_for_the_worker() {
    let mut worker = Harness::new(BRIEF);
    worker.time = Duration::ZERO;
    let source = format!(
        "#!lua name=l\n{} local sum = 0 for i = 1, 1e6 do sum = sum + 1 end
         redis.register_function('f', function() return sum end)",
        padding(0, 10_000)
    );
    assert_eq!(worker.call(&source, &[]), Err(Failure::Time));

    assert_eq!(Harness::with_pool(LARGE, &worker.pool).call(&source, &[]), integer(1_000_000));
    assert_eq!(worker.call(&source, &[]), integer(1_000_000));
}

#[test]
fn interrupted_calls_that_change_variables_add_no_copies_of_the_library() {
    let pool = Pool::new(|| 64 << 20);
    let mut worker = Harness::with_pool(BRIEF, &pool);
    let function = "function(_, arguments) calls = calls + 1 redis.call(arguments[1]) return 1 end";
    let source =
        format!("#!lua name=l\n{} local calls = 0 redis.register_function('f', {function})", padding(0, 100_000));

    let mut sizes = Vec::new();
    for _ in 0..10 {
        assert_eq!(Harness::with_pool(LARGE, &pool).call(&source, &[b"ping"]), integer(1));
        assert_eq!(worker.call(&source, &[b"halt"]), Err(Failure::Halted));
        sizes.push(pool.bytes());
    }
    assert!(sizes[9] < 2 * sizes[1], "{sizes:?}");
}

#[test]
fn the_first_run_has_as_much_memory_as_later_ones() {
    let text = format!("{} return #string.rep('x', 3500000)", padding(0, 500_000));
    assert_eq!(Harness::new(4 << 20).run(text, &[]), integer(3_500_000));
}

#[test]
fn a_state_is_dropped_after_an_allocation_has_failed_inside_lua() {
    let mut worker = Harness::new(BRIEF);
    assert_eq!(worker.run("local list = {} for i = 1, 1e6 do list[i] = i end", &[]), Err(Failure::Memory));
    assert_eq!(worker.pool.bytes(), 0);
}
