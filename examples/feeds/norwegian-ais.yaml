# AIS messages from ships, from the Norwegian Coastal Administration. Each line is a tag block and an NMEA sentence:
#   \s:STATION,c:SECONDS*CHECKSUM\!BSVDM,FRAGMENTS,FRAGMENT,GROUP,CHANNEL,PAYLOAD,FILL_BITS*CHECKSUM
#
# THE PAYLOAD IS NOT DECODED. The ship's identity, position and speed are bit fields inside it, and Tenure has no AIS
# decoder. This flow stores the sentence's fields. It does not verify checksums or join the fragments of a long message.
# To store decoded messages, write an adapter: see docs/connect/adapter.md.
#
# The feed needs no login and cannot resume.
id: norwegian-ais.sentences
source:
  tcp: { address: "153.44.253.27:5631" }
codec:
  regex:
    # The tag block is optional, and its tags can be in any order.
    pattern: |-
      (?x) ^
      (?: \\ (?: (?: s:(?<station>[^,*]+) | c:(?<time>\d+) | [a-z]:[^,*]* ) ,? )+ \*[0-9A-F]{2} \\ )?
      ![A-Z0-9]{2}VD[MO] , (?<fragments>\d) , (?<fragment>\d) , (?<group>\d)? , (?<channel>[AB12])? ,
      (?<payload>[^,]+) , (?<fill_bits>\d) \*[0-9A-F]{2} $
sink:
  postgres:
    url: { env: PG_URL }
    commits: packed
    table: ais_sentences
    columns:
      seen_at: { at: /time, type: timestamptz, epoch: s }
      station: /station
      fragment: { at: /fragment, type: smallint }
      fragments: { at: /fragments, type: smallint }
      fragment_group: { at: /group, type: smallint }
      channel: /channel
      payload: /payload
      fill_bits: { at: /fill_bits, type: smallint }
supervision: { freshness: 60s }
