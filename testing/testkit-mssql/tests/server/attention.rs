//! Tests cancellation, through the driver and at every byte of a reply.
//!
//! An *attention* is the TDS cancel request. In `Token::Done`, kind 0xfd ends a statement, and kind 0xfe ends a
//! procedure. Status 0x02 means an error, 0x10 means that a row count is present, and 0x20 acknowledges an attention.

use std::time::Duration;

use crate::common::raw::{RawClient, Token};
use crate::common::{TIMEOUT, connect, lock, release, until_free};
use pilotman_testkit_mssql::{Fault, StandIn};

fn server() -> StandIn {
    StandIn::start().expect("a server")
}

#[test]
fn a_cancelled_wait_is_answered_by_two_messages() {
    let server = server();
    let (mut one, mut two) =
        (RawClient::login(&server, 4096).with_nocount(), RawClient::login(&server, 4096).with_nocount());
    one.lock("x", 0);
    assert_eq!(one.reply(), [Token::Status(0), Token::Done { kind: 0xfe, status: 0 }]);
    two.lock("x", -1);
    assert!(server.wait_until(TIMEOUT, |server| server.locks().len() == 2));
    two.attention();
    assert_eq!(two.reply(), [Token::Done { kind: 0xfe, status: 0x02 }]);
    assert_eq!(two.reply(), [Token::Done { kind: 0xfd, status: 0x20 }]);
    assert_eq!(server.locks().len(), 1);
    assert_eq!(two.query("SELECT 7").len(), 3, "the connection should still work");
}

#[test]
fn attention_after_the_reply_is_acknowledged_in_a_separate_message() {
    let server = server();
    let mut raw = RawClient::login(&server, 4096);
    raw.batch("SELECT 1");
    assert_eq!(raw.reply().len(), 3);
    raw.attention();
    assert_eq!(raw.reply(), [Token::Done { kind: 0xfd, status: 0x20 }]);
    // An attention is acknowledged even if no request precedes it, and so is every further one.
    for _ in 0..2 {
        raw.attention();
        assert_eq!(raw.reply(), [Token::Done { kind: 0xfd, status: 0x20 }]);
    }
    assert_eq!(raw.query("SELECT 7").len(), 3);
}

#[test]
fn attention_interrupts_waitfor_delay() {
    let server = server();
    let mut raw = RawClient::login(&server, 4096);
    raw.batch("WAITFOR DELAY '01:00:00'");
    assert!(server.wait_until(TIMEOUT, |server| server.sessions()[0].running));
    raw.attention();
    assert_eq!(raw.reply(), [Token::Done { kind: 0xfd, status: 0x02 }]);
    assert_eq!(raw.reply(), [Token::Done { kind: 0xfd, status: 0x20 }]);
}

/// Reads `count` bytes of a reply and cancels. Returns the messages up to the acknowledgement.
fn cancel_after(raw: &mut RawClient, count: usize) -> Vec<Vec<Token>> {
    let read = raw.bytes(count);
    raw.attention();
    let mut messages = vec![raw.reply_after(&read)];
    while !messages.iter().flatten().any(Token::acknowledges) {
        assert!(messages.len() < 2, "{messages:?}");
        messages.push(raw.reply());
    }
    messages
}

#[test]
fn cancel_during_grant_reply_keeps_lock_and_connection() {
    let server = server();
    let mut raw = RawClient::login(&server, 4096).with_nocount();
    // The reply consists of the packet header, the return status and the DONEPROC token.
    let reply_length = 8 + 5 + 13;
    for count in 0..reply_length {
        server.fault("sp_getapplock", Fault::PauseAfter(count));
        raw.lock("x", -1);
        assert!(server.wait_until(TIMEOUT, |server| server.locks().len() == 1));
        let messages = cancel_after(&mut raw, count);
        // A partly sent packet is completed, and the acknowledgement follows it.
        if count > 0 {
            assert_eq!(messages.len(), 2, "after {count} bytes");
            assert_eq!(messages[0][0], Token::Status(0));
        }
        // The server granted the lock. The client can't know that, so it must release anyway.
        assert_eq!(server.locks().len(), 1);
        let release_reply =
            raw.query("IF APPLOCK_MODE('public', 'x', 'Session') <> 'NoLock' EXEC sp_releaseapplock 'x', 'Session'");
        assert!(release_reply.contains(&Token::Status(0)), "{release_reply:?}");
        assert!(server.locks().is_empty());
    }
}

#[test]
fn long_reply_cancelled_at_any_byte_ends_on_a_token_boundary() {
    let server = server();
    // Use small packets, so that the reply needs several and its tokens span packet boundaries.
    let mut raw = RawClient::login(&server, 512);
    let text = format!("SELECT N'{}'; SELECT N'{}'; SELECT 3", "a".repeat(300), "b".repeat(400));
    raw.batch(&text);
    let (mut reply_length, mut packets) = (0, 0);
    loop {
        let (header, body) = raw.packet();
        (reply_length, packets) = (reply_length + header.len() + body.len(), packets + 1);
        assert!(header.len() + body.len() <= 512);
        assert_eq!(usize::from(header[6]), packets);
        // This status bit marks the last packet of a message.
        if header[1] & 1 != 0 {
            break;
        }
    }
    assert!(packets >= 3, "{packets}");
    for count in 0..reply_length {
        server.fault("SELECT N", Fault::PauseAfter(count));
        raw.batch(&text);
        let messages = cancel_after(&mut raw, count);
        if (1..512).contains(&count) {
            // The first packet ends inside the first row. The server completes that row and skips the rest.
            assert_eq!(messages[0], [Token::Columns(1), Token::Row, Token::Done { kind: 0xfd, status: 0x02 }]);
        }
        // The acknowledgement is a separate message. The reply is complete only if the server had begun to send its
        // last packet.
        assert_eq!(messages.len(), 2);
        let is_whole = messages[0].last() == Some(&Token::Done { kind: 0xfd, status: 0x10 });
        assert!(!is_whole || count > reply_length - 512, "{count} of {reply_length}: {messages:?}");
        assert_eq!(raw.query("SELECT 7").len(), 3, "after {count} bytes");
    }
    assert_eq!(server.pending_faults(), 0);
    assert!(server.unknown_statements().is_empty());
}

#[test]
fn session_ends_if_the_acknowledgement_is_cut_at_any_byte() {
    let server = server();
    let mut holder = RawClient::login(&server, 4096);
    holder.lock("x", 0);
    holder.reply();
    // The acknowledgement has 21 bytes: 8 for the packet header and 13 for the DONE token.
    for count in 0..21 {
        let mut raw = RawClient::login(&server, 4096).with_nocount();
        raw.lock("x", -1);
        assert!(server.wait_until(TIMEOUT, |server| server.locks().len() == 2));
        server.fault_attention(Fault::CutAfter(count));
        raw.attention();
        raw.reply();
        raw.bytes(count);
        // The connection closes, and its session and wait are removed.
        assert!(raw.is_closed());
        assert!(server.wait_until(TIMEOUT, |server| server.locks().len() == 1 && server.sessions().len() == 1));
    }
}

#[tokio::test]
async fn no_lock_is_left_after_a_cancel_races_with_a_grant() {
    let server = server();
    let mut one = connect(&server).await;
    for round in 0..40_u64 {
        let mut two = connect(&server).await;
        assert_eq!(lock(&mut one, "x", "Exclusive", 0).await, 0);
        let waiting = lock(&mut two, "x", "Exclusive", -1);
        assert!(tokio::time::timeout(Duration::from_millis(5), waiting).await.is_err());
        // The release races with the cancellation, in varying order.
        let releasing = tokio::spawn(async move {
            tokio::time::sleep(Duration::from_micros(round * 20)).await;
            (release(&mut one, "x").await.unwrap(), one)
        });
        // Ignore the result: if the reply arrives before the cancel is acknowledged, the driver can be out of sync.
        let cancelled = tokio::time::timeout(TIMEOUT, two.cancel_query()).await.expect("the cancel should finish");
        let (status, holder) = releasing.await.unwrap();
        assert_eq!(status, 0);
        one = holder;
        drop((cancelled, two));
        until_free(&server).await;
    }
}
