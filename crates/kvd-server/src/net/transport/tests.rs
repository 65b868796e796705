//! Tests the batch with real sockets. Their buffers are so small that they cause short writes, and fill up quickly.

use std::future::pending;
use std::io::{Read as _, Write as _};
use std::net::Shutdown;
use std::os::unix::net::UnixStream as ClientSocket;
use std::time::{Duration, Instant};

use kvd_platform::TRANSFERS_MAX;
use kvd_store::Pressure;
use kvd_types::Limits;
use socket2::SockRef;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::runtime::{Builder, LocalOptions};
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, spawn_local, yield_now};

use super::*;
use crate::net::timeouts::{Conditions, Timeouts};
use crate::time_slice;

/// A response that the batch holds, and that does not fit in the socket.
static LONG_RESPONSE: [u8; HELD_BYTES_MAX] = [7; HELD_BYTES_MAX];

struct Connection {
    client: ClientSocket,
    timer: Rc<ConnectionTimer>,
    task: JoinHandle<io::Result<()>>,
    timeouts: Timeouts,
}

/// Runs a test on a thread that works like a worker.
fn on_worker(test: impl AsyncFnOnce()) {
    let runtime = Builder::new_current_thread().enable_all().build_local(LocalOptions::default()).unwrap();
    runtime.block_on(async {
        spawn_local(batch::send_after_each_turn());
        tokio::time::timeout(Duration::from_secs(60), test()).await.expect("the test does not hang");
    });
}

/// Serves a new connection with `protocol`.
fn connect(protocol: impl AsyncFnOnce(Transport) -> io::Result<()> + 'static) -> Connection {
    let (server, client) = ClientSocket::pair().unwrap();
    SockRef::from(&server).set_send_buffer_size(2 << 10).unwrap();
    server.set_nonblocking(true).unwrap();
    client.set_nonblocking(true).unwrap();

    let clock = Rc::new(Cell::new(tokio::time::Instant::now()));
    let mut limits = Limits::DEFAULT;
    limits.body_idle_timeout = Duration::from_millis(20);
    let mut timeouts = Timeouts::new(&limits, 1, clock, &Arc::default());
    let timer = timeouts.begin();
    let task_timer = Rc::clone(&timer);
    let task = spawn_local(async move {
        let transport = Transport::new(Socket::Unix(UnixStream::from_std(server)?), &task_timer).await;
        // A write that has waited for the socket is not held, and the runtime does not know yet that this socket is empty.
        poll_fn(|context| transport.poll_write_ready(context)).await?;
        transport.drive(pin!(protocol(transport.clone()))).await
    });
    timeouts.register(&timer, task.abort_handle());
    Connection { client, timer, task, timeouts }
}

impl Connection {
    /// Returns whether the sweeps abort the connection well after `body_idle_timeout`. `is_timeout_set` says whether that limit
    /// applies to every paused client.
    async fn times_out(&mut self, is_timeout_set: bool) -> bool {
        for _ in 0..8 {
            let conditions = Conditions { is_timeout_set, are_connections_short: false, pressure: Pressure::latest() };
            self.timeouts.sweep(|| conditions).await;
        }
        settle().await;
        self.task.is_finished()
    }
}

/// Lets the tasks run until they wait for their sockets.
async fn settle() {
    for _ in 0..5 {
        yield_now().await;
    }
}

/// Appends the available input to `received`, and returns whether the stream has ended.
fn read_available(mut client: &ClientSocket, received: &mut Vec<u8>) -> bool {
    match client.read_to_end(received) {
        Err(error) if error.kind() == ErrorKind::WouldBlock => false,
        ended => ended.map(|_| true).unwrap(),
    }
}

async fn read_to_end(client: &ClientSocket) -> Vec<u8> {
    let mut received = Vec::new();
    while !read_available(client, &mut received) {
        yield_now().await;
    }
    received
}

/// Answers one request in each of `count` connections, whose requests arrive in the same turn. Returns for each connection
/// whether the batch had read its request before it ran, and whether its response was held.
async fn serve_one_turn(count: usize) -> Vec<(bool, bool)> {
    let observations = Rc::new(std::cell::RefCell::new(Vec::new()));
    let connect_one = |_| {
        let observations = Rc::clone(&observations);
        connect(async move |mut transport| {
            poll_fn(|context| transport.poll_read_ready(context)).await?;
            let was_read = transport.0.has_input();
            let request = transport.read_u32().await?;
            transport.write_u32(request).await?;
            observations.borrow_mut().push((was_read, transport.0.output_state.get() == OutputState::Held));
            pending().await
        })
    };
    let connections: Vec<_> = (0..count).map(connect_one).collect();
    settle().await;

    for (number, connection) in (0_u32..).zip(&connections) {
        (&connection.client).write_all(&number.to_be_bytes()).unwrap();
    }
    settle().await;

    for (number, connection) in (0_u32..).zip(&connections) {
        let mut response = Vec::new();
        read_available(&connection.client, &mut response);
        assert_eq!(response, number.to_be_bytes());
    }
    observations.take()
}

#[test]
fn the_requests_of_a_turn_are_read_and_answered_together() {
    on_worker(async || assert_eq!(serve_one_turn(4).await, [(false, true), (true, true), (true, true), (true, true)]));
}

#[test]
fn a_lone_request_is_read_and_answered_directly() {
    on_worker(async || assert_eq!(serve_one_turn(1).await, [(false, false)]));
}

#[test]
fn a_long_turn_is_divided_into_batches() {
    on_worker(async || {
        let observations = serve_one_turn(2 * TRANSFERS_MAX).await;
        let first_in_batch = observations.iter().filter(|(was_read, _)| !was_read).count();
        assert_eq!((observations.len(), first_in_batch), (2 * TRANSFERS_MAX, 2));
    });
}

#[test]
fn a_held_response_does_not_wait_for_long_work() {
    let long_work: [fn(&Transport); 3] = [
        |_| assert!(!time_slice::is_over(Instant::now() + Duration::from_millis(1))),
        |_| time_slice::note_transfer(1 << 20),
        |other| drop(other.try_write(&[IoSlice::new(&[0; HELD_BYTES_MAX + 1])])),
    ];

    for start_long_work in long_work {
        let test = async || {
            let (sender, other) = oneshot::channel();
            let _other = connect(async |transport| sender.send(transport).map_err(|_| ErrorKind::BrokenPipe.into()));
            let connection = connect(async move |mut transport| {
                let other = other.await.unwrap();
                transport.write_all(b"response").await?;
                assert!(transport.0.output_state.get() == OutputState::Held);

                start_long_work(&other);
                assert!(transport.0.output_state.get() == OutputState::Empty);
                Ok(())
            });
            connection.task.await.unwrap().unwrap();
        };
        std::thread::scope(|scope| scope.spawn(|| on_worker(test)).join().unwrap());
    }
}

#[test]
fn a_held_response_does_not_wait_for_the_requests_of_a_long_read() {
    on_worker(async || {
        let connection = connect(async |mut transport| {
            poll_fn(|context| transport.poll_read_ready(context)).await?;
            transport.write_all(b"response").await?;
            assert!(transport.0.output_state.get() == OutputState::Held);

            transport.read_exact(&mut vec![0; LONG_READ_BYTES]).await?;
            assert!(transport.0.output_state.get() == OutputState::Empty);
            Ok(())
        });
        (&connection.client).write_all(&[0; LONG_READ_BYTES]).unwrap();
        connection.task.await.unwrap().unwrap();
    });
}

#[test]
fn a_remainder_is_charged_and_sent_while_the_protocol_waits_for_something_else() {
    on_worker(async || {
        let connection = connect(async |mut transport| {
            transport.write_all(&LONG_RESPONSE).await?;
            pending().await
        });
        settle().await;
        assert_eq!(connection.timer.account.held_bytes(), LONG_RESPONSE.len());

        let mut received = Vec::new();
        while received.len() < LONG_RESPONSE.len() {
            read_available(&connection.client, &mut received);
            yield_now().await;
        }
        assert_eq!(received, LONG_RESPONSE);
        assert_eq!(connection.timer.account.held_bytes(), 0);
    });
}

#[test]
fn a_client_that_leaves_a_remainder_unread_is_paused_in_any_phase() {
    on_worker(async || {
        for enter_phase in [ConnectionTimer::rests, ConnectionTimer::request_begins] {
            for (response, is_paused) in [(&LONG_RESPONSE[..], true), (&LONG_RESPONSE[..10], false)] {
                let mut connection = connect(async move |mut transport| {
                    transport.write_all(response).await?;
                    enter_phase(&transport.0.timer);
                    pending().await
                });
                settle().await;

                assert!(!connection.times_out(false).await);
                assert_eq!(connection.times_out(true).await, is_paused);
            }
        }
    });
}

/// Returns a connection whose protocol has ended with a remainder, with or without closing its write side.
async fn finished_connection(shuts_down: bool) -> Connection {
    let connection = connect(async move |mut transport| {
        transport.write_all(&LONG_RESPONSE).await?;
        if shuts_down { transport.shutdown().await } else { Ok(()) }
    });
    settle().await;
    assert!(!connection.task.is_finished());
    connection
}

#[test]
fn a_finished_protocol_sends_its_remainder_to_a_client_that_first_sends_more() {
    on_worker(async || {
        for shuts_down in [false, true] {
            let connection = finished_connection(shuts_down).await;

            let mut unsent_bytes = 4 << 20;
            while unsent_bytes > 0 {
                match (&connection.client).write(&LONG_RESPONSE[..LONG_RESPONSE.len().min(unsent_bytes)]) {
                    Err(error) if error.kind() == ErrorKind::WouldBlock => yield_now().await,
                    written => unsent_bytes -= written.unwrap(),
                }
            }
            settle().await;

            assert_eq!(read_to_end(&connection.client).await, LONG_RESPONSE);
        }
    });
}

#[test]
fn a_finished_protocol_waits_for_a_silent_client_but_not_for_one_that_only_sends() {
    on_worker(async || {
        for shuts_down in [false, true] {
            let mut connection = finished_connection(shuts_down).await;
            assert!(!connection.times_out(false).await);

            connection.client.write_all(b"request").unwrap();
            assert!(connection.times_out(false).await);
        }
    });
}

#[test]
fn a_protocol_that_gives_up_on_a_blocked_write_closes_at_once() {
    on_worker(async || {
        let connection = connect(async |mut transport| {
            transport.write_all(&LONG_RESPONSE).await?;
            settle().await;
            transport.try_write(&[IoSlice::new(b"next")]).map(drop)
        });
        assert_eq!(connection.task.await.unwrap().unwrap_err().kind(), ErrorKind::WouldBlock);
    });
}

#[test]
fn a_failed_send_ends_every_later_wait_and_transfer() {
    on_worker(async || {
        let connection = connect(async |mut transport| {
            transport.write_all(b"response").await?;
            transport.failed().await?;

            assert!(transport.is_read_closed());
            assert_eq!(transport.read_u8().await.unwrap_err().kind(), ErrorKind::BrokenPipe);
            transport.write_all(b"next").await
        });
        connection.client.shutdown(Shutdown::Read).unwrap();
        assert_eq!(connection.task.await.unwrap().unwrap_err().kind(), ErrorKind::BrokenPipe);
    });
}

/// Echoes the input, with reads and writes of random sizes and random pauses.
async fn echo(mut transport: Transport, mut random: fastrand::Rng) -> io::Result<()> {
    let mut input = vec![0; 2 * HELD_BYTES_MAX];
    loop {
        let space = 1 << random.u32(4..=input.len().ilog2());
        let len = transport.read(&mut input[..space]).await?;
        if len == 0 {
            return if random.bool() { transport.shutdown().await } else { Ok(()) };
        }

        let (first, second) = input[..len].split_at(random.usize(..=len));
        transport.write_all(first).await?;
        if random.u8(..8) == 0 {
            yield_now().await;
        }
        transport.write_all(second).await?;
    }
}

#[test]
fn no_byte_is_lost_repeated_or_reordered_whatever_the_clients_do() {
    struct Client {
        connection: Connection,
        sent: Vec<u8>,
        received: Vec<u8>,
    }

    let test = async |seed| {
        let mut random = fastrand::Rng::with_seed(seed);
        let new_client = |random: &mut fastrand::Rng| {
            let random = random.fork();
            let connection = connect(async move |transport| echo(transport, random).await);
            Client { connection, sent: Vec::new(), received: Vec::new() }
        };
        let mut clients: Vec<_> = (0..random.usize(1..100)).map(|_| new_client(&mut random)).collect();

        for _ in 0..60 {
            for client in &mut clients {
                let len = if random.u8(..10) == 0 { random.usize(..20_000) } else { random.usize(..200) };
                let mut request = vec![0; len];
                random.fill(&mut request);
                match client.connection.client.write(&request) {
                    Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                    written => client.sent.extend_from_slice(&request[..written.unwrap()]),
                }

                match random.u8(..100) {
                    0 => *client = new_client(&mut random),
                    1 => std::mem::replace(client, new_client(&mut random)).connection.task.abort(),
                    2..40 => assert!(!read_available(&client.connection.client, &mut client.received)),
                    _ => {}
                }
            }
            yield_now().await;
        }

        for mut client in clients {
            client.connection.client.shutdown(Shutdown::Write).unwrap();
            client.received.extend(read_to_end(&client.connection.client).await);
            assert!(client.received == client.sent, "seed {seed}");
            client.connection.task.await.unwrap().unwrap();
        }
    };

    on_worker(async || {
        for seed in 0..10 {
            test(seed).await;
        }
    });
}
