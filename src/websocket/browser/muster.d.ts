export type ConnectOptions = {
    /**
     * The state was 'connecting', and is now 'connected',
     * 'reconnecting' or, for good, 'closed'. The last two come with `close`. Each failed attempt repeats 'reconnecting'.
     * Browsers hide the status of a refused handshake, so a 401 has the code 1006, like a server that is down.
     */
    onState?: (state: State, close?: Close) => void;
    /**
     * Broadcasts are missing, or may be if `missed` is 0,
     * in a group that only the server has joined, or in any if `group` is null. After a reconnect it is called once, when
     * the handler takes requests and all rooms are joined again. If that takes more than 10 s, it is called at that time too.
     */
    onGap?: (missed: number, group: string | null) => void;
    /**
     * A JSON object that is for no joined room, such as
     * the error of a `notify`.
     */
    onUnhandled?: (frame: Record<string, unknown>) => void;
    /**
     * Returns a new token. If the server says that the login expires, it
     * is called after half of that time, and the connection goes on. Without it, the connection is opened again at the expiry.
     */
    refresh?: () => string | Promise<string>;
    /**
     * An attempt to refresh the login has failed. After a refusal, the next
     * follows in half of the time that is left.
     */
    onError?: (failure: Failure) => void;
    /**
     * The subprotocols to offer. The server must choose one.
     */
    protocols?: PerAttempt<string | string[]>;
    /**
     * The server's `max_message_bytes`, by default 64 KiB. A larger message fails here,
     * because the server would close the connection for good.
     */
    maxMessageBytes?: number;
};
export type Connection = {
    /**
     * The current state.
     */
    state: State;
    /**
     *   Returns a room, which is joined again after each reconnect and resumes where it was. Throws if the connection is
     *   closed. Several calls with one name share one membership, and each has its own callbacks, position and `leave`. A
     *   later one starts with the presence list and the history messages that the room has received, up to the last 64 KiB.
     *   It gets the reset 'lost' first if its `position` is not among them, and 'trimmed' if they lack the beginning.
     */
    join: <Data = unknown, Meta = unknown>(name: string, options?: RoomOptions<Data, Meta>) => Room<Meta>;
    /**
     * Like a room's `send`, for a room that
     * need not be joined, such as another user's inbox.
     */
    send: <Answer = unknown>(name: string, data: unknown) => Promise<Answer>;
    /**
     * Closes the connection. Unconfirmed messages reject.
     */
    close: () => void;
};
export type RoomOptions<Data = unknown, Meta = unknown> = {
    /**
     * An earlier `room.position` to resume from.
     */
    position?: string | undefined;
    /**
     * Without a position, asks for the room's history from its first message, if the handler
     * uses `Request::start`. The reset 'trimmed' comes first if that message is gone.
     */
    start?: 'beginning';
    /**
     * The parameters of each join. If several calls share the room, the last that
     * has any gives those of its further joins.
     */
    params?: PerAttempt<Params>;
    /**
     * The server has confirmed a join, the first or a later one, with the data of
     * its reply. A later call of `join` gets that of the room's last join.
     */
    onJoin?: (data: unknown) => void;
    /**
     * An attempt to join has failed. If it is not repeated, `onEnd` follows.
     */
    onError?: (failure: Failure) => void;
    /**
     * A history's next message (`frame.type` is
     * 'history'), or a broadcast ('message'). `data` is a JSON value, a string or a Uint8Array, as the server has encoded
     * it. Bytes that the server has marked as binary are always a Uint8Array.
     */
    onMessage?: (data: Data, frame: MessageFrame) => void;
    /**
     * Broadcasts are missing, or may be if `missed` is 0, as after each
     * reconnect. Reload what they keep up to date. Reconnects lose no history messages.
     */
    onGap?: (missed: number) => void;
    /**
     * 'trimmed': some history messages are skipped here, so show that.
     * 'lost': clear the display. The room then starts again as if it were joined without a position.
     */
    onReset?: (cause: ResetCause) => void;
    /**
     * The whole list. A user has one entry for each
     * connection.
     */
    onPresence?: (entries: PresenceEntry<Meta>[]) => void;
    /**
     * The numbers of users and of their connections, if the server sends only
     * those.
     */
    onCount?: (count: Count) => void;
    /**
     * The room is not joined again: the server has 'removed'
     * the client or 'refused' the join, or the connection is 'closed'.
     */
    onEnd?: (cause: EndCause, reason: string) => void;
};
export type Room<Meta = unknown> = {
    /**
     * The position of the last history message that this room has received.
     */
    position: string | undefined;
    /**
     * The current list.
     */
    presence: PresenceEntry<Meta>[];
    /**
     * Sends a JSON value, or the bytes of a Blob, an
     * ArrayBuffer or a view of one, which count as their base64. It resolves with the data of the server's reply, which is
     * not checked. A room's messages go out in order, one at a time. For up to a minute after this call, each is repeated
     * under its key after a reconnect, or if the server says so. The promise rejects with a `SendError`.
     */
    send: <Answer = unknown>(data: unknown) => Promise<Answer>;
    /**
     * Sends a value such as "typing" at once, without a key, a confirmation or
     * a repeat. Returns false if it is dropped, because the room is not joined right now or the socket is full. It
     * takes bytes too, but no Blob, which cannot be read at once.
     */
    notify: (data: unknown) => boolean;
    /**
     * Ends the room's callbacks at once. The last to call it leaves the room on the server,
     * after the earlier messages.
     */
    leave: () => void;
};
export type PerAttempt<T> = T | (() => T | Promise<T>);
export type Failure = {
    /**
     * The server's text, or the error of the page's function.
     */
    message: string;
    /**
     * The server's code, such as 'unavailable' or that of the handler's `Refusal`.
     */
    code: string | undefined;
    outcome: Outcome;
    /**
     * True if the attempt is repeated after a back-off.
     */
    willRetry: boolean;
};
export type Outcome = 'unsent' | 'refused' | 'unknown';
export type Params = object | string | number | boolean | null | undefined;
export type State = 'connecting' | 'connected' | 'reconnecting' | 'closed';
export type Close = {
    code: number;
    reason: string;
};
export type ResetCause = 'trimmed' | 'lost';
export type EndCause = 'removed' | 'refused' | 'closed';
export type Count = {
    keys: number;
    entries: number;
};
export type PresenceEntry<Meta = unknown> = {
    id: string;
    key: string;
    data: Meta;
};
export type Payload = {
    data?: unknown;
    text?: string;
    base64?: string;
};
export type BroadcastFrame = {
    type: 'message';
    room: string;
    headers?: Record<string, string>;
} & Payload;
export type HistoryFrame = {
    type: 'history';
    room: string;
    position: string;
    headers?: Record<string, string>;
    former?: string;
} & Payload;
export type MessageFrame = BroadcastFrame | HistoryFrame;
export type RoomFrame = MessageFrame | {
    type: 'gap';
    room: string | null;
    missed: number;
} | {
    type: 'following';
    room: string;
    position: string;
} | {
    type: 'reset';
    room: string;
    position: string;
    cause: ResetCause;
} | {
    type: 'presence';
    room: string;
    entries: ({
        id: string;
        key: string;
    } & Payload)[];
} | {
    type: 'presence_diff';
    room: string;
    joined: ({
        id: string;
        key: string;
    } & Payload)[];
    left: string[];
} | {
    type: 'presence_count';
    room: string;
    keys: number;
    entries: number;
} | {
    type: 'removed';
    room: string | null;
};
export type ErrorFrame = {
    type: 'error';
    key: string | null;
    error: string;
    retry: boolean;
    code?: string;
    outcome: Outcome;
};
export type ReplyFrame = {
    type: 'ok';
    key: string;
    data?: unknown;
} | ErrorFrame;
export type HeartbeatFrame = {
    type: 'heartbeat';
    interval: number;
    expires_in?: number;
    closing?: boolean;
};
export type ConnectionFrame = HeartbeatFrame | {
    type: 'large';
    bytes: number;
} | ({
    type: 'closing';
} & Close);
/** The error of a message that was not confirmed. */
export declare class SendError extends Error {
    outcome: Outcome;
    /** The code of the server's last error for this message, such as that of the handler's `Refusal`. */
    code: string | undefined;
    /** @override */
    name: string;
    /**
     * @param {Outcome} outcome
     * @param {string} reason
     * @param {string} [code]
     */
    constructor(outcome: Outcome, reason: string, code?: string);
}
/**
 * Opens a connection, and opens it again until `close`, or until the server closes it for good. It reconnects at once when
 * the browser goes online, and is disconnected while the page is in the back/forward cache.
 *
 * It uses the global `WebSocket`. Before Node.js 22, set that to the class of the package `ws`.
 *
 * @param {PerAttempt<string | URL>} url It may be relative to the page's base URL.
 * @param {ConnectOptions} [options]
 * @returns {Connection}
 */
export declare function connect(url: PerAttempt<string | URL>, options?: ConnectOptions): Connection;
