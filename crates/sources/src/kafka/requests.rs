//! The requests that a flow sends. `kafka-protocol` has such a trait only together with the broker's half of its code.

use kafka_protocol::{
    messages::{self, ApiKey},
    protocol::{Decodable, Encodable, HeaderVersion},
};

pub(super) trait Request: Encodable + HeaderVersion {
    const KEY: ApiKey;
    type Response: Decodable + HeaderVersion;
}

macro_rules! requests {
    ($($key:ident: $request:ident -> $response:ident;)+) => {$(
        impl Request for messages::$request {
            const KEY: ApiKey = ApiKey::$key;
            type Response = messages::$response;
        }
    )+};
}

requests! {
    ApiVersions: ApiVersionsRequest -> ApiVersionsResponse;
    Fetch: FetchRequest -> FetchResponse;
    ListOffsets: ListOffsetsRequest -> ListOffsetsResponse;
    Metadata: MetadataRequest -> MetadataResponse;
    OffsetForLeaderEpoch: OffsetForLeaderEpochRequest -> OffsetForLeaderEpochResponse;
    SaslAuthenticate: SaslAuthenticateRequest -> SaslAuthenticateResponse;
    SaslHandshake: SaslHandshakeRequest -> SaslHandshakeResponse;
}
