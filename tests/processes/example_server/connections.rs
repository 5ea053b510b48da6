//! A server whose HTTP connections have used up their share of the file descriptors.

use super::*;

/// The clients that fit into 128 descriptors. 32 further connections fit beside them.
const CLIENTS: usize = 64;

/// Starts a node with `ulimit -n 128`, and fills it with clients.
fn full_server(deployment: &Deployment, variables: &[(&str, &str)]) -> (Process, Vec<Client>) {
    let server = deployment.command(0, &[&[("MIN_NODES", "1"), ("SEEDS", "")], variables].concat());
    let mut limited = Command::new("sh");
    limited.args(["-c", r#"ulimit -n 128 && exec "$0""#]).arg(&deployment.binary);
    limited.stderr(File::create(log_file(0)).unwrap());
    limited.envs(server.get_envs().map(|(name, value)| (name, value.unwrap())));
    let process = Process::spawn("n0", &mut limited).unwrap();
    deployment.until(0, "/serving", "200 OK");
    let clients = (0..CLIENTS).map(|_| deployment.join(0)).collect();
    assert!(deployment.try_join(0, "").is_err_and(|error| error.contains("503")));
    (process, clients)
}

/// Opens a connection to the first node, and sends `bytes`.
fn open(deployment: &Deployment, bytes: &str) -> TcpStream {
    let mut stream = TcpStream::connect(&deployment.addresses[0][1]).unwrap();
    stream.set_read_timeout(Some(WATCHDOG)).unwrap();
    stream.write_all(bytes.as_bytes()).unwrap();
    stream
}

/// Asks once, and waits for less time than any timeout of the server takes to free a descriptor.
fn expect_live(deployment: &Deployment, beside: &str) {
    let probe = open(deployment, "GET /live HTTP/1.0\r\n\r\n");
    probe.set_read_timeout(Some(Duration::from_secs(8))).unwrap();
    let response = std::io::read_to_string(probe);
    assert!(response.as_ref().is_ok_and(|text| text.contains("200 OK")), "beside {beside:?}: {response:?}");
}

#[test]
fn a_full_node_answers_probes_and_links_to_a_new_node_beside_idle_connections() {
    let _permit = RunPermit::exclusive();
    let deployment = Deployment::new(2);
    let (_full, mut clients) = full_server(&deployment, &[]);
    let mut idle = Vec::new();
    for sent in [
        "",
        "GET /live HTTP/1.1\r\nHost: localhost\r\n\r\n",
        "GET /rooms/lobby HTTP/1.1\r\nHost: localhost\r\n\r\n",
        "GET /live HTTP/1.1\r\nHo",
        "POST /live HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\n\r\nhalf",
    ] {
        idle.extend((0..80).map(|_| open(&deployment, sent)));
        expect_live(&deployment, sent);
    }

    idle.extend((0..80).map(|_| open(&deployment, "")));
    let _new = deployment.start(1, &[]);
    deployment.until(1, "/started", "200 OK");
    deployment.join(1).say("linked");
    for client in &mut clients {
        assert_eq!(client.next().unwrap()["text"], "linked");
    }
    drop(clients);
    deployment.until(0, "/metrics", r#"muster_members{scope="rooms",node="n0"} 0"#);
    deployment.join(0);
}

#[cfg(feature = "http-api")]
mod api {
    use super::*;

    /// Sends the head of a broadcast. The server answers `100 Continue` once it waits for the body.
    fn begin_request(deployment: &Deployment) -> TcpStream {
        let headers =
            format!("Authorization: Bearer {API_TOKEN}\r\nExpect: 100-continue\r\nContent-Length: 4");
        open(
            deployment,
            &format!("POST /api/broadcast?group=other HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n\r\n"),
        )
    }

    /// Reads the head of a response, and returns its status.
    fn status(stream: &mut TcpStream) -> u16 {
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            let mut byte = [0];
            stream.read_exact(&mut byte).unwrap();
            head.extend(byte);
        }
        str::from_utf8(&head[9..12]).unwrap().parse().unwrap()
    }

    #[test]
    fn half_sent_requests_are_served_or_refused_and_leave_space_for_probes() {
        let _permit = RunPermit::exclusive();
        let deployment = Deployment::new(1);
        let (_full, mut clients) = full_server(&deployment, &[("API_TOKEN_FILE", &api_token_file())]);
        let mut served = begin_request(&deployment);
        assert_eq!(status(&mut served), 100);
        let others: Vec<_> = (0..80).map(|_| begin_request(&deployment)).collect();
        expect_live(&deployment, "requests without their bodies");

        served.write_all(b"body").unwrap();
        assert_eq!(status(&mut served), 200);
        let mut refused = 0;
        for mut request in others {
            match status(&mut request) {
                100 => {
                    request.write_all(b"body").unwrap();
                    assert_eq!(status(&mut request), 200);
                }
                503 => refused += 1,
                other => panic!("status {other}"),
            }
        }
        assert!((1..80).contains(&refused), "{refused}");
        clients[0].say("still connected");
    }

    #[test]
    fn busy_keep_alive_connections_yield_to_a_probe() {
        let _permit = RunPermit::exclusive();
        let deployment = Deployment::new(1);
        let (_full, _clients) = full_server(&deployment, &[("API_TOKEN_FILE", &api_token_file())]);
        let request = "HEAD /api/count HTTP/1.1\r\nHost: localhost\r\n\r\n";
        let is_done = AtomicBool::new(false);
        let deadline = Instant::now() + WATCHDOG;
        std::thread::scope(|scope| {
            for _ in 0..40 {
                let mut stream = open(&deployment, request);
                let is_done = &is_done;
                // Pauses too briefly to count as idle.
                scope.spawn(move || {
                    while !is_done.load(Ordering::Relaxed)
                        && Instant::now() < deadline
                        && stream.read(&mut [0; 1024]).is_ok_and(|len| len > 0)
                    {
                        std::thread::sleep(Duration::from_millis(5));
                        let _closed = stream.write_all(request.as_bytes());
                    }
                });
            }
            expect_live(&deployment, "busy connections");
            is_done.store(true, Ordering::Relaxed);
        });
    }

    #[test]
    fn a_stop_waits_for_a_running_request_and_closes_idle_connections() {
        let _permit = RunPermit::exclusive();
        let deployment = Deployment::new(1);
        let mut node = deployment.start(0, &[("MIN_NODES", "1"), ("API_TOKEN_FILE", &api_token_file())]);
        deployment.until(0, "/started", "200 OK");
        let mut idle = open(&deployment, "");
        let mut running = begin_request(&deployment);
        assert_eq!(status(&mut running), 100);

        node.signal("TERM").unwrap();
        assert_eq!(idle.read(&mut [0]).unwrap(), 0);
        running.write_all(b"body").unwrap();
        assert_eq!(status(&mut running), 200);
        assert!(node.wait().unwrap().success());
    }
}
