//! Runs etcd on the same machine, for Patroni and for a comparison with pgraft's key/value store.
//!
//! Each client has one connection and sends one request after another, as pgbench does. A client
//! library would need more CPU time than etcd itself, and gRPC needs only a few frames of HTTP/2
//! here. [RFC 9113](https://www.rfc-editor.org/rfc/rfc9113) has their format.

use std::io::{BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use pgraft_cluster::{Failure, Result, http, wait_for};

const READY_AT_MOST: Duration = Duration::from_secs(30);
/// Three servers, each with a port for clients and one for the others.
const SERVERS: u16 = 3;

/// With these arguments, `setpriv` runs a program that ends even if the benchmark is killed.
pub const SETPRIV: &str = "/usr/bin/setpriv";
pub const DIE_WITH_PARENT: [&str; 2] = ["--pdeathsig", "KILL"];

/// Three etcd servers with default settings. They are killed when the value is dropped.
pub struct Etcd {
    /// As etcd prints it.
    pub version: String,
    /// Each server, and the command that starts it.
    servers: Vec<(Child, Command)>,
    /// The port of the first server.
    port: u16,
    /// The address of the first leader.
    leader: String,
}

impl Drop for Etcd {
    fn drop(&mut self) {
        self.servers.iter_mut().for_each(|(server, _)| kill(server));
    }
}

/// Sends SIGKILL, and waits until the process has ended.
pub fn kill(process: &mut Child) {
    let _ = process.kill(); // it may have ended already
    let _ = process.wait(); // the status is not needed
}

impl Etcd {
    /// Starts the servers on six ports from `port` on. `None`: the program is not installed.
    pub fn start(program: &Path, folder: &Path, port: u16) -> Result<Option<Etcd>> {
        let Ok(output) = Command::new(program).arg("--version").output() else { return Ok(None) };
        let version = String::from_utf8_lossy(&output.stdout);
        let version = version.lines().next().unwrap_or_default().replace("etcd Version:", "etcd");
        let url = |number: u16| format!("http://127.0.0.1:{}", port + number);
        let cluster: Vec<String> =
            (0..SERVERS).map(|n| format!("etcd{n}={}", url(SERVERS + n))).collect();
        let mut etcd = Etcd { version, servers: Vec::new(), port, leader: String::new() };
        for number in 0..SERVERS {
            let name = format!("etcd{number}");
            let (clients, peers) = (url(number), url(SERVERS + number));
            let mut command = Command::new(SETPRIV);
            command.args(DIE_WITH_PARENT).arg(program);
            command.args(["--logger", "zap", "--log-level", "error", "--name", &name]);
            command.arg("--data-dir").arg(folder.join(&name));
            command.args(["--listen-client-urls", &clients, "--advertise-client-urls", &clients]);
            command.args(["--listen-peer-urls", &peers, "--initial-advertise-peer-urls", &peers]);
            command.args(["--initial-cluster", &cluster.join(",")]).stdin(Stdio::null());
            let server = command.spawn().map_err(Failure::while_doing("start etcd"))?;
            etcd.servers.push((server, command));
        }
        etcd.leader = wait_for("a leader of etcd", READY_AT_MOST, || {
            for address in etcd.addresses() {
                let metrics = http::get(&address, "/metrics")?.body;
                if metrics.contains("\netcd_server_is_leader 1") {
                    return Ok(Some(address));
                }
            }
            Ok(None)
        })?;
        Ok(Some(etcd))
    }

    /// The addresses for clients.
    pub fn addresses(&self) -> Vec<String> {
        (0..SERVERS).map(|number| format!("127.0.0.1:{}", self.port + number)).collect()
    }

    /// Kills one server. The first has the index 0.
    pub fn kill(&mut self, index: usize) {
        kill(&mut self.servers[index].0);
    }

    /// Starts a server that was killed.
    pub fn restart(&mut self, index: usize) -> Result<()> {
        let (server, command) = &mut self.servers[index];
        *server = command.spawn().map_err(Failure::while_doing("start etcd"))?;
        Ok(())
    }

    /// Puts values for some seconds. Returns the time that each write took, in milliseconds.
    pub fn put(&self, clients: u32, seconds: u32) -> Result<Vec<f64>> {
        let until = Instant::now() + Duration::from_secs(seconds.into());
        let client = |number: u32| -> std::io::Result<Vec<f64>> {
            let mut client = Client::connect(&self.leader)?;
            let mut times = Vec::new();
            while Instant::now() < until {
                let began = Instant::now();
                client.put(&format!("bench/{}", (number + times.len() as u32 * 7) % 1000))?;
                times.push(began.elapsed().as_secs_f64() * 1e3);
            }
            Ok(times)
        };
        std::thread::scope(|scope| {
            let clients: Vec<_> = (0..clients).map(|n| scope.spawn(move || client(n))).collect();
            let mut all = Vec::new();
            for client in clients {
                let times = client.join().map_err(|_| Failure::new("a client panicked"))?;
                all.extend(times.map_err(Failure::while_doing("write to etcd"))?);
            }
            Ok(all)
        })
    }
}

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const WINDOW_UPDATE: u8 = 8;
/// The flags of frames.
const ACK: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

struct Client {
    stream: BufReader<TcpStream>,
    /// The number of the last request.
    request: u32,
}

impl Client {
    fn connect(address: &str) -> std::io::Result<Client> {
        let stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(READY_AT_MOST))?;
        let mut out = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
        frame(&mut out, SETTINGS, 0, 0, &[]);
        // The responses of the whole measurement fit into this window.
        frame(&mut out, WINDOW_UPDATE, 0, 0, &(1_u32 << 30).to_be_bytes());
        (&stream).write_all(&out)?;
        Ok(Client { stream: BufReader::new(stream), request: 0 })
    }

    /// Stores 64 bytes under the key.
    fn put(&mut self, key: &str) -> std::io::Result<()> {
        self.request = if self.request == 0 { 1 } else { self.request + 2 };
        let mut fields = Vec::new();
        for (name, value) in [
            (":method", "POST"),
            (":scheme", "http"),
            (":path", "/etcdserverpb.KV/Put"),
            (":authority", "127.0.0.1"),
            ("content-type", "application/grpc"),
            ("te", "trailers"),
        ] {
            fields.push(0); // a literal field that is not indexed
            for text in [name, value] {
                fields.push(text.len() as u8);
                fields.extend(text.as_bytes());
            }
        }
        // PutRequest { key = 1, value = 2 }
        let mut message = vec![0x0A, key.len() as u8];
        message.extend(key.as_bytes());
        message.extend([0x12, 64]);
        message.extend([b'x'; 64]);
        let mut body = vec![0]; // not compressed
        body.extend((message.len() as u32).to_be_bytes());
        body.extend(message);
        let mut out = Vec::new();
        frame(&mut out, HEADERS, END_HEADERS, self.request, &fields);
        frame(&mut out, DATA, END_STREAM, self.request, &body);
        self.stream.get_mut().write_all(&out)?;
        self.await_response()
    }

    /// Reads frames up to the end of the response. Only a successful one has data.
    fn await_response(&mut self) -> std::io::Result<()> {
        let mut has_data = false;
        loop {
            let mut head = [0; 9];
            self.stream.read_exact(&mut head)?;
            let [a, b, c, kind, flags, ..] = head;
            let mut body = vec![0; u32::from_be_bytes([0, a, b, c]) as usize];
            self.stream.read_exact(&mut body)?;
            match kind {
                DATA => has_data = true,
                HEADERS if flags & END_STREAM != 0 && has_data => return Ok(()),
                SETTINGS | PING if flags & ACK == 0 => {
                    let body = if kind == PING { &body[..] } else { &[] };
                    let mut out = Vec::new();
                    frame(&mut out, kind, ACK, 0, body);
                    self.stream.get_mut().write_all(&out)?;
                }
                HEADERS if flags & END_STREAM == 0 => {}
                SETTINGS | PING | WINDOW_UPDATE => {}
                _ => return Err(std::io::Error::other(format!("etcd refused: {body:?}"))),
            }
        }
    }
}

fn frame(out: &mut Vec<u8>, kind: u8, flags: u8, stream: u32, body: &[u8]) {
    out.extend(&(body.len() as u32).to_be_bytes()[1..]);
    out.extend([kind, flags]);
    out.extend(stream.to_be_bytes());
    out.extend(body);
}
