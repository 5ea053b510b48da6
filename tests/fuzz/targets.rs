// Every fuzz target: its name, which is also its folder in `corpus/`, the number of seeded mutations that
// `tests/simulator/corpora.rs` tries, and its body. That test and `fuzzer.rs` each define the macro.
targets! {
    wire, 120_000, fuzz::wire;
    link, 20_000, fuzz::link;
    node, 10_000, fuzz::node;
    ballot, 20_000, fuzz::ballot;
    gap_report, 20_000, fuzz::gap_report;
    numbered_gap_report, 20_000, fuzz::numbered_gap_report;
    size_limits, 2_000, fuzz::size_limits;
    introduction, 2_000, fuzz::introduction;
    request, 5_000, fuzz::request;
    removal, 2_000, fuzz::removal;
    group_page, 10_000, fuzz::group_page;
    config, 50_000, |input| {
        fuzz::config(input, |text| serde_json::from_slice(text).ok(), |config| serde_json::to_vec(config).ok())
    };
    phoenix_text, 20_000, phoenix::text;
    phoenix_binary, 20_000, phoenix::binary;
    phoenix_object, 20_000, phoenix::object;
    phoenix_relayed, 10_000, phoenix::relayed;
    phoenix_subprotocols, 10_000, phoenix::subprotocols;
    // It needs socketioxide's types, so the tests of `examples/socketio` run its mutations.
    #[cfg(false)] socketio_wire, 0, socketio::messages;
    #[cfg(feature = "cache")] cache_term, 60_000, fuzz::cache_term;
    #[cfg(feature = "cache")] cache_pattern, 60_000, fuzz::cache_pattern;
    #[cfg(feature = "cache")] cache_store, 20_000, fuzz::cache_store;
    #[cfg(feature = "cache")] cache_message, 60_000, fuzz::cache_message;
    #[cfg(feature = "cache")] cache_frame, 20_000, fuzz::cache_frame;
    #[cfg(feature = "cache")] cache_node, 5_000, fuzz::cache_node;
    #[cfg(feature = "cache")] session_token, 60_000, fuzz::session_token;
    #[cfg(feature = "cache")] cache_msgpack, 20_000, fuzz::cache_msgpack;
    #[cfg(feature = "cache")] owners_message, 5_000, fuzz::owners_message;
    #[cfg(feature = "history")] history_position, 5_000, fuzz::history_position;
    #[cfg(feature = "history")] history_notice, 20_000, fuzz::history_notice;
    #[cfg(feature = "history")] history_query, 5_000, fuzz::history_query;
    #[cfg(feature = "history")] history_record, 20_000, fuzz::history_record;
    #[cfg(feature = "history")] history_log, 40_000, fuzz::history_log;
    #[cfg(feature = "http-api")] http_batch, 20_000, fuzz::http_batch;
    #[cfg(feature = "http-api")] http_query, 10_000, fuzz::http_query;
    #[cfg(feature = "websocket")] websocket_frames, 20_000, fuzz::websocket_frames;
    #[cfg(feature = "websocket")] websocket_handshake, 10_000, fuzz::websocket_handshake;
    #[cfg(feature = "websocket")] websocket_json, 10_000, fuzz::websocket_json;
    #[cfg(feature = "centrifuge")] centrifuge_json, 20_000, fuzz::centrifuge_json;
    #[cfg(feature = "centrifuge")] centrifuge_protobuf, 20_000, fuzz::centrifuge_protobuf;
    #[cfg(feature = "centrifuge")] centrifuge_api, 10_000, fuzz::centrifuge_api;
    #[cfg(feature = "presence")] presence_batch, 10_000, fuzz::presence_batch;
    #[cfg(feature = "consensus")] cache_strong, 5_000, fuzz::cache_strong;
    #[cfg(feature = "tcp")] tcp_preamble, 20_000, fuzz::tcp_preamble;
    #[cfg(feature = "tcp")] tcp_records, 60_000, fuzz::tcp_records;
    #[cfg(feature = "tcp")] tls_pem, 5_000, fuzz::tls_pem;
    #[cfg(feature = "nats")] nats_envelope, 60_000, fuzz::nats_envelope;
}
