//! A safe interface to the parts of librdkafka that the `rdkafka` crate does not wrap: reading partitions without a
//! consumer group, a topic's ID, the offset at the end of a partition, and header names that are not UTF-8.

#![allow(unsafe_code, reason = "the rdkafka crate has only raw bindings for these functions")]

use std::{
    collections::BTreeSet,
    ffi::{CStr, CString, c_char, c_void},
    ptr::{self, NonNull},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use rdkafka::{
    bindings as sys,
    consumer::{BaseConsumer, Consumer},
    types::{RDKafkaErrorCode, RDKafkaRespErr},
};

use crate::codec::{BrokerFacts, HeaderVisitor, MessageMetadata};

const NO_ERROR: RDKafkaRespErr = RDKafkaRespErr::RD_KAFKA_RESP_ERR_NO_ERROR;

/// An object of librdkafka, with the function that destroys it.
struct Owned<T>(NonNull<T>, unsafe extern "C" fn(*mut T));

// SAFETY: librdkafka's objects are not bound to the thread that created them.
unsafe impl<T> Send for Owned<T> {}
// SAFETY: librdkafka synchronises the access to a queue.
unsafe impl Sync for Owned<sys::rd_kafka_queue_t> {}
// SAFETY: librdkafka synchronises the access to a topic.
unsafe impl Sync for Owned<sys::rd_kafka_topic_t> {}

impl<T> Owned<T> {
    /// # Safety
    /// `object` must be null, or be owned by the caller and be valid for `destroy` until the result is dropped.
    unsafe fn new(object: *mut T, destroy: unsafe extern "C" fn(*mut T)) -> Result<Owned<T>, RDKafkaErrorCode> {
        NonNull::new(object).map(|object| Owned(object, destroy)).ok_or(RDKafkaErrorCode::Fail)
    }

    fn get(&self) -> *mut T {
        self.0.as_ptr()
    }
}

impl<T> Drop for Owned<T> {
    fn drop(&mut self) {
        // SAFETY: this is the contract of `Owned::new`.
        unsafe { self.1(self.get()) }
    }
}

/// # Safety
/// `start` must be null, or point to `length` bytes that stay unchanged for `'a`.
unsafe fn bytes<'a>(start: *const c_void, length: usize) -> Option<&'a [u8]> {
    // SAFETY: this is the function's contract.
    (!start.is_null()).then(|| unsafe { std::slice::from_raw_parts(start.cast(), length) })
}

/// # Safety
/// `start` must be null, or point to a C string.
unsafe fn text(start: *const c_char) -> Option<String> {
    // SAFETY: this is the function's contract.
    (!start.is_null()).then(|| unsafe { CStr::from_ptr(start) }.to_string_lossy().into_owned())
}

/// A client that reads one topic. Dropping it blocks until its threads have ended.
pub(super) struct TopicClient {
    /// The client's main queue, which receives the messages as well as the errors.
    queue: Owned<sys::rd_kafka_queue_t>,
    topic: Owned<sys::rd_kafka_topic_t>,
    name: String,
    c_name: CString,
    started: Mutex<BTreeSet<i32>>,
    /// This field is the last one, so that it is dropped after the objects that belong to it.
    pub(super) consumer: BaseConsumer,
}

pub(super) enum ClientEvent {
    Message(KafkaMessage),
    Error {
        code: RDKafkaErrorCode,
        text: String,
        /// The partition and the offset that the error is about, if any.
        at: Option<(i32, i64)>,
    },
    /// An event without meaning for the flow, such as a log line.
    Other,
}

impl TopicClient {
    pub(super) fn new(consumer: BaseConsumer, name: &str) -> Result<TopicClient, RDKafkaErrorCode> {
        let c_name = CString::new(name).map_err(|_| RDKafkaErrorCode::InvalidTopic)?;
        let client = consumer.client().native_ptr();
        // SAFETY: both calls return a new reference, which is dropped before `consumer`.
        let (queue, topic) = unsafe {
            (
                Owned::new(sys::rd_kafka_queue_get_main(client), sys::rd_kafka_queue_destroy)?,
                Owned::new(
                    sys::rd_kafka_topic_new(client, c_name.as_ptr(), ptr::null_mut()),
                    sys::rd_kafka_topic_destroy,
                )?,
            )
        };
        Ok(TopicClient { queue, topic, name: name.to_owned(), c_name, started: Mutex::default(), consumer })
    }

    /// Starts to fetch a partition from `offset`, unless it is being fetched already.
    pub(super) fn start(&self, partition: i32, offset: i64) -> Result<(), RDKafkaErrorCode> {
        let mut started = self.started.lock().unwrap_or_else(PoisonError::into_inner);
        if !started.contains(&partition) {
            // SAFETY: the topic and the queue are valid, and `drop` stops the partition before they are destroyed.
            if unsafe { sys::rd_kafka_consume_start_queue(self.topic.get(), partition, offset, self.queue.get()) } != 0
            {
                return Err(RDKafkaErrorCode::InvalidArgument);
            }
            started.insert(partition);
        }
        Ok(())
    }

    /// Returns the next event without blocking, or `None` if the queue is empty.
    pub(super) fn next_event(self: &Arc<Self>) -> Option<ClientEvent> {
        // SAFETY: the queue is valid. The event and the partition are ours to destroy. The message and the error's text
        // belong to the event, and are used only while it exists.
        unsafe {
            let Ok(event) = Owned::new(sys::rd_kafka_queue_poll(self.queue.get(), 0), sys::rd_kafka_event_destroy)
            else {
                // The poll also returns nothing after an internal entry, and the callback is only for an empty queue.
                return (sys::rd_kafka_queue_length(self.queue.get()) > 0).then_some(ClientEvent::Other);
            };
            let (code, text, at) = match sys::rd_kafka_event_type(event.get()) {
                sys::RD_KAFKA_EVENT_FETCH => match sys::rd_kafka_event_message_next(event.get()) {
                    message if message.is_null() => return Some(ClientEvent::Other),
                    message if (*message).err != NO_ERROR => {
                        ((*message).err, None, Some(((*message).partition, (*message).offset)))
                    }
                    message => {
                        return Some(ClientEvent::Message(KafkaMessage {
                            message,
                            _event: event,
                            client: Arc::clone(self),
                        }));
                    }
                },
                sys::RD_KAFKA_EVENT_ERROR => {
                    let at = sys::rd_kafka_event_topic_partition(event.get());
                    let at = Owned::new(at, sys::rd_kafka_topic_partition_destroy).ok();
                    let at = at.map(|at| ((*at.get()).partition, (*at.get()).offset));
                    (sys::rd_kafka_event_error(event.get()), text(sys::rd_kafka_event_error_string(event.get())), at)
                }
                _ => return Some(ClientEvent::Other),
            };
            let code = RDKafkaErrorCode::from(code);
            Some(ClientEvent::Error { code, text: text.unwrap_or_else(|| code.to_string()), at })
        }
    }

    /// Returns a partition's end according to the latest fetch, including open transactions, or a negative number.
    pub(super) fn high_watermark(&self, partition: i32) -> i64 {
        let (client, mut low, mut high) = (self.consumer.client().native_ptr(), -1, -1);
        // SAFETY: all pointers are valid for the duration of the call.
        unsafe { sys::rd_kafka_get_watermark_offsets(client, self.c_name.as_ptr(), partition, &mut low, &mut high) };
        high
    }

    /// Requests the topic's ID and its number of partitions. Blocks for at most `timeout`.
    pub(super) fn describe(&self, timeout: Duration) -> Result<(Option<String>, usize), RDKafkaErrorCode> {
        let check = |code| if code == NO_ERROR { Ok(()) } else { Err(RDKafkaErrorCode::from(code)) };
        let (client, operation) =
            (self.consumer.client().native_ptr(), sys::rd_kafka_admin_op_t::RD_KAFKA_ADMIN_OP_DESCRIBETOPICS);
        let (mut names, mut count) = ([self.c_name.as_ptr()], 0);
        // SAFETY: each `Owned` takes a new object, and is dropped before the client. The request copies its arguments,
        // and always produces one event. The description belongs to that event, and is used only while it exists.
        unsafe {
            let queue = Owned::new(sys::rd_kafka_queue_new(client), sys::rd_kafka_queue_destroy)?;
            let options =
                Owned::new(sys::rd_kafka_AdminOptions_new(client, operation), sys::rd_kafka_AdminOptions_destroy)?;
            check(sys::rd_kafka_AdminOptions_set_request_timeout(
                options.get(),
                timeout.as_millis() as i32,
                ptr::null_mut(),
                0,
            ))?;
            let topics = sys::rd_kafka_TopicCollection_of_topic_names(names.as_mut_ptr(), names.len());
            let topics = Owned::new(topics, sys::rd_kafka_TopicCollection_destroy)?;
            sys::rd_kafka_DescribeTopics(client, topics.get(), options.get(), queue.get());
            let event = Owned::new(sys::rd_kafka_queue_poll(queue.get(), -1), sys::rd_kafka_event_destroy)?;
            check(sys::rd_kafka_event_error(event.get()))?;
            let result = sys::rd_kafka_event_DescribeTopics_result(event.get());
            if result.is_null() {
                return Err(RDKafkaErrorCode::BadMessage);
            }
            let descriptions = sys::rd_kafka_DescribeTopics_result_topics(result, &mut count);
            if count != 1 || (*descriptions).is_null() {
                return Err(RDKafkaErrorCode::BadMessage);
            }
            check(sys::rd_kafka_error_code(sys::rd_kafka_TopicDescription_error(*descriptions)))?;
            sys::rd_kafka_TopicDescription_partitions(*descriptions, &mut count);
            let id = sys::rd_kafka_TopicDescription_topic_id(*descriptions);
            let has_id =
                sys::rd_kafka_Uuid_most_significant_bits(id) | sys::rd_kafka_Uuid_least_significant_bits(id) != 0;
            // Kafka's own tools show an ID in the URL-safe alphabet.
            let id = text(sys::rd_kafka_Uuid_base64str(id)).map(|id| id.replace('+', "-").replace('/', "_"));
            Ok((id.filter(|_| has_id), count))
        }
    }
}

impl Drop for TopicClient {
    fn drop(&mut self) {
        for partition in self.started.get_mut().unwrap_or_else(PoisonError::into_inner).iter() {
            // SAFETY: the topic is valid, and the partition was started.
            unsafe { sys::rd_kafka_consume_stop(self.topic.get(), *partition) };
        }
    }
}

/// A fetched message.
pub(super) struct KafkaMessage {
    /// Never null. It belongs to `_event`.
    message: *const sys::rd_kafka_message_t,
    _event: Owned<sys::rd_kafka_event_t>,
    /// This field is the last one, because the client must outlive the event.
    client: Arc<TopicClient>,
}

// SAFETY: the message belongs to the event, which moves with it, and which librdkafka no longer uses.
unsafe impl Send for KafkaMessage {}

impl KafkaMessage {
    fn fields(&self) -> &sys::rd_kafka_message_t {
        // SAFETY: the message is valid while its event exists.
        unsafe { &*self.message }
    }

    /// Returns the message's partition and offset.
    pub(super) fn place(&self) -> (i32, i64) {
        (self.fields().partition, self.fields().offset)
    }

    /// Returns the payload, which is empty for a tombstone.
    pub(super) fn payload(&self) -> &[u8] {
        // SAFETY: the payload is valid while the event exists.
        unsafe { bytes(self.fields().payload, self.fields().len) }.unwrap_or_default()
    }
}

impl MessageMetadata for KafkaMessage {
    fn visit_headers(&self, visit: &mut HeaderVisitor<'_>) {
        let (mut headers, mut name, mut value, mut length) = (ptr::null_mut(), ptr::null(), ptr::null(), 0);
        // SAFETY: the headers belong to the message, and each pointer is read only after the call that set it succeeded.
        unsafe {
            if sys::rd_kafka_message_headers(self.message, &mut headers) != NO_ERROR {
                return;
            }
            let mut index = 0;
            while sys::rd_kafka_header_get_all(headers, index, &mut name, &mut value, &mut length) == NO_ERROR {
                visit(CStr::from_ptr(name).to_bytes(), bytes(value, length));
                index += 1;
            }
        }
    }

    fn facts(&self) -> BrokerFacts<'_> {
        let fields = self.fields();
        // SAFETY: the message and its key are valid while the event exists. The timestamp's type is optional.
        let (key, millis) = unsafe {
            (bytes(fields.key, fields.key_len), sys::rd_kafka_message_timestamp(self.message, ptr::null_mut()))
        };
        BrokerFacts {
            topic: Some((&self.client.name, '.')),
            key,
            partition: Some(fields.partition),
            offset: fields.offset.try_into().ok(),
            unix_micros: millis.checked_mul(1_000).filter(|_| millis != -1),
        }
    }
}
