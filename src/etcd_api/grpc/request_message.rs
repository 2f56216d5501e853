//! Reads the body of a gRPC request that has a single message, within all limits on it.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use http_body_util::{BodyExt as _, Full};
use kvorum_core::command::MAX_TXN_DEPTH;
use kvorum_core::error::Error;
use kvorum_etcd_proto::framing::{PREFIX_BYTES, Prefix, too_large};
use kvorum_etcd_proto::gateway::TimeoutBody;
use kvorum_etcd_proto::{TxnSize, inflated};
use tonic::Status;
use tonic::body::Body;

use super::prepaid_body::Prepayment;
use super::request_body::{AuthGate, OPERATION_OVERHEAD_BYTES, UploadMeter};
use crate::admission::connections::PreAuthPermit;

/// What a request is checked against and charged to.
pub(super) struct MessageLimits {
    pub(super) gate: AuthGate,
    pub(super) upload: UploadMeter,
    pub(super) prepayment: Prepayment,
    /// Maximum size of the message, before and after decompression.
    pub(super) max_bytes: usize,
    /// Whether it may be compressed.
    pub(super) is_gzip: bool,
    /// Whether it is a transaction, which can grow much larger when decoded.
    pub(super) is_txn: bool,
}

/// Returns the uncompressed message with its prefix.
///
/// # Errors
/// The status for the client: if its credentials are invalid, the message is malformed or exceeds a limit, or the body
/// stalls, which would hold its permit forever.
pub(super) async fn read_message(body: Body, limits: MessageLimits) -> Result<Bytes, Status> {
    let MessageLimits { gate, upload, prepayment, max_bytes, is_gzip, is_txn } = limits;
    let bytes = &prepayment.bytes;
    let timeout = prepayment.body_timeout;
    let charge = |length| if bytes.receive(length) { Ok(()) } else { Err(bytes.reject(0)) };

    let mut body = TimeoutBody::new(body, timeout);
    let mut message = Bytes::new();
    let mut is_paid = false;
    while let Some(frame) = body.frame().await {
        let Ok(chunk) = frame?.into_data() else { continue };
        let length = chunk.len();

        // An unauthenticated request may send only a little before its credentials are verified.
        if let Err(status) = gate.clone().admit(length).await {
            // A client that is still sending would not see the error.
            drop((message, chunk));
            let _ =
                tokio::time::timeout(timeout, async { while let Some(Ok(_)) = body.frame().await {} }).await;
            return Err(status);
        }

        upload.record(length)?;
        message = append(message, chunk);

        // Once the prefix gives its length, a large message waits for all of its memory at once.
        if let Some(needed) = framed_length(&message, max_bytes, is_gzip)?
            && !is_paid
            && prepayment.is_due(needed, message.len())
        {
            // Boxed, so that the future of a small request stays small.
            Box::pin(prepayment.pay(needed)).await?;
            is_paid = true;
        }
        charge(length)?;
    }

    match framed_length(&message, max_bytes, is_gzip)? {
        None => return Err(Status::internal("the RPC has no request")),
        Some(length) if length > message.len() => return Err(Status::internal("the request is truncated")),
        Some(_) => {}
    }

    // Decompressing and decoding take memory of their own.
    if is_gzip {
        let body = inflate(Body::new(Full::new(message)), max_bytes, gate, upload.preauth_permit().cloned());
        message = body.collect().await?.to_bytes();
        charge(message.len())?;
    }
    if is_txn {
        debug_assert!(PREFIX_BYTES <= message.len());
        let size = TxnSize::of(message.get(PREFIX_BYTES..).unwrap_or_default(), MAX_TXN_DEPTH);
        let TxnSize { operations, nested } = size.ok_or_else(Error::txn_too_deep)?;

        // The shortest list of a nested transaction has room for several operations.
        if !bytes.grow((operations + 2 * nested).saturating_mul(OPERATION_OVERHEAD_BYTES)) {
            return Err(bytes.reject(operations));
        }
    }
    Ok(message)
}

/// Most requests arrive in one chunk, which is not copied. The buffer of the others is unique, and so grows in place.
fn append(received: Bytes, chunk: Bytes) -> Bytes {
    if received.is_empty() {
        return chunk;
    }
    let mut buffer = BytesMut::from(received);
    buffer.extend_from_slice(&chunk);
    buffer.freeze()
}

/// Returns the length of the message with its prefix, once `received` includes that. Fails if no further input
/// could make it a valid request.
fn framed_length(received: &[u8], max_bytes: usize, is_gzip: bool) -> Result<Option<usize>, Status> {
    let Some(Prefix { is_compressed, length }) = Prefix::parse(received) else { return Ok(None) };
    if is_compressed && !is_gzip {
        Err(Status::internal("the request is compressed, but its headers declare no encoding"))
    } else if length > max_bytes {
        Err(too_large(length, max_bytes))
    } else if received.len() > PREFIX_BYTES + length {
        Err(Status::internal("the RPC has more than one request"))
    } else {
        Ok(Some(PREFIX_BYTES + length))
    }
}

/// Decompresses the messages of `body` that `gate` admits, and charges them to the pre-auth pool if the request
/// is unauthenticated.
pub(super) fn inflate(
    body: Body,
    max_bytes: usize,
    gate: AuthGate,
    preauth_permit: Option<Arc<PreAuthPermit>>,
) -> Body {
    let body = inflated(body, max_bytes, move |bytes| gate.clone().admit(bytes));
    let Some(preauth_permit) = preauth_permit else { return body };
    Body::new(body.map_frame(move |frame| {
        preauth_permit.grow(frame.data_ref().map_or(0, Bytes::len));
        frame
    }))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use kvorum_core::memory_budget::{FlowKey, MemoryBudget};

    use super::super::request_body::RequestBytes;
    use super::*;
    use crate::etcd_api::tests::{admission, framed, parts};

    /// Reads `sent` as a transaction, in chunks of `chunk_bytes`. Also returns the memory that it has reserved.
    async fn read(sent: &[u8], chunk_bytes: usize, is_gzip: bool) -> (Result<Bytes, Status>, usize) {
        let budget = MemoryBudget::new(1 << 20);
        let admission = admission(2, &budget);
        let bytes = RequestBytes::new(&budget, &admission.overload);
        let prepayment = Prepayment {
            bytes: bytes.clone(),
            admission,
            caller: FlowKey::default(),
            body_timeout: Duration::from_secs(60),
            is_unauthenticated: false,
        };
        let (gate, upload) = (AuthGate::default(), UploadMeter::default());
        let limits = MessageLimits { gate, upload, prepayment, max_bytes: 300_000, is_gzip, is_txn: true };
        let result =
            read_message(parts(sent.chunks(chunk_bytes).map(<[u8]>::to_vec).collect()), limits).await;
        (result, budget.reserved())
    }

    #[tokio::test]
    async fn message_is_unchanged_and_prepaid_for_any_chunking() {
        let message = framed(&[0x12, 0].repeat(300));
        for chunk_bytes in [1, 2, 4, 5, 6, 64, message.len()] {
            assert_eq!(read(&message, chunk_bytes, false).await.0.unwrap(), message, "{chunk_bytes}");
            assert_eq!(read(&[0, 0, 1, 0, 0, 9, 9], chunk_bytes, false).await.1, PREFIX_BYTES + (1 << 16));
        }
    }

    #[tokio::test]
    async fn invalid_request_is_rejected_before_decoding() {
        for (sent, is_gzip, expected) in [
            (vec![], false, "the RPC has no request"),
            (vec![0, 0], false, "the RPC has no request"),
            (vec![0, 0, 0, 0, 2, 9], false, "the request is truncated"),
            (framed(b"").repeat(2), false, "the RPC has more than one request"),
            (vec![1, 0, 0, 0, 0], false, "its headers declare no encoding"),
            (vec![0, 0, 16, 0, 0], false, "received message larger than max (1048576 vs. 300000)"),
            (vec![1, 0, 16, 0, 0], true, "received message larger than max"),
            (vec![1, 0, 0, 0, 4, 0, 0, 0, 0], true, "failed to decompress"),
            (framed(&[0x12, 0].repeat(10_000)), false, "the limit is 1048576 (max_inflight_bytes)"),
            (framed(&[0x12, 0].repeat(100_000)), false, "etcdserver: too many operations in txn request"),
        ] {
            let error = read(&sent, 16 << 10, is_gzip).await.0.unwrap_err();
            assert!(error.message().contains(expected), "{expected}: {error:?}");
        }
    }
}
