"""Writes one sample message in each binary format, with that format's reference encoder.

Run it in this directory, after `pip install avro grpcio-tools msgpack`.
"""

import datetime
import decimal
import io
import json
import pathlib
import subprocess
import sys
import xml.etree.ElementTree as ElementTree

import avro.io
import avro.name
import avro.schema
import msgpack
from google.protobuf import descriptor_pb2, message_factory, text_format

PLACED_AT = datetime.datetime(2026, 1, 5, 15, 4, 5, 123456, datetime.timezone.utc)


def compile_descriptors(output: str, *files: str) -> None:
    options = ["-I.", "--include_imports", f"--descriptor_set_out={output}", *files]
    subprocess.run([sys.executable, "-m", "grpc_tools.protoc", *options], check=True)


def protobuf_message() -> bytes:
    compile_descriptors("order.desc", "order.proto")
    files = descriptor_pb2.FileDescriptorSet.FromString(pathlib.Path("order.desc").read_bytes())
    order_type = message_factory.GetMessages(list(files.file))["shop.Order"]
    order = order_type(seq=2**64 - 1, smallest=-(2**63), price=0.1, ratio=0.1, token=b"\n\x00\xff")
    order.lines.add(item="Käse", count=0)
    order.stock.update({"b": 2, "a": -1})
    order.placed_at.FromDatetime(PLACED_AT)
    order.limit.value = 2**53 + 1
    order.extra.Pack(order_type.Line(item="x", count=3))
    return order.SerializeToString(deterministic=True)


def kinds_message() -> bytes:
    compile_descriptors("kinds.desc", "kinds.proto", "order.proto", "transit.proto")
    files = descriptor_pb2.FileDescriptorSet.FromString(pathlib.Path("kinds.desc").read_bytes())
    text = r"""
        small: -1 text: "ä" child { number: -3 } chosen { small: 0 } numbers: [1, -2] children {}
        by_number { key: 10 value { text: "x" } } by_number { key: 9 value {} } levels { key: "a" value: LOW }
        Part { sizes: [4, 5] inner { Part {} } }
        value { struct_value { fields { key: "k" value { list_value {
            values { number_value: 1.5 } values { null_value: NULL_VALUE } values { bool_value: true }
        } } } } }
        length { seconds: -1 nanos: -5 } any { type_url: "/kinds.All" value: "\010\002" } wrapped {} a: -4 b: -5 c: 6
        by_flag { key: true value: "\377" } history: [HIGH, LOW] tags: [""] [kinds.more] { small: 1 } [kinds.ratios]: [0.5]
    """
    message = message_factory.GetMessages(list(files.file))["kinds.All"]()
    return text_format.Parse(text, message).SerializeToString(deterministic=True)


def avro_message() -> bytes:
    names = avro.name.Names()
    for path in ["money.avsc", "order.avsc"]:
        schema = avro.schema.make_avsc_object(json.loads(pathlib.Path(path).read_text()), names)
    order = {
        "seq": 2**63 - 1,
        "total": {"amount": decimal.Decimal("-12345678901234567890.123456789012345678")},
        "fee": decimal.Decimal("0.05"),
        "side": "SELL",
        "placed_at": PLACED_AT,
        "valid_until": datetime.date(9999, 12, 31),
        "stock": {"b": 2, "a": -1},
        "gaps": [],
        "parent": None,
    }
    output = io.BytesIO()
    avro.io.DatumWriter(schema).write(order, avro.io.BinaryEncoder(output))
    return output.getvalue()


def msgpack_message() -> bytes:
    order = {
        "seq": 2**64 - 1,
        "smallest": -(2**63),
        "price": 0.1,
        "odd": [float("nan"), None, True, "Käse\n"],
        "token": b"\n\x00\xff",
        7: msgpack.ExtType(5, b"x"),
        "times": [PLACED_AT, msgpack.Timestamp(1767625445), msgpack.Timestamp(-1, 5)],
    }
    return msgpack.packb(order, datetime=True)


def xml_message() -> bytes:
    order = ElementTree.Element("order", seq=str(2**64 - 1))
    ElementTree.SubElement(order, "item").text = "Käse & <Brot> €"
    ElementTree.SubElement(order, "total", currency="EUR").text = "12345678901234567890.10"
    ElementTree.SubElement(order, "item")
    ElementTree.indent(order)
    return ElementTree.tostring(order, encoding="iso-8859-1", xml_declaration=True)


pathlib.Path("kinds.pb").write_bytes(kinds_message())
encoders = {"pb": protobuf_message, "avro": avro_message, "msgpack": msgpack_message, "xml": xml_message}
for extension, encode in encoders.items():
    pathlib.Path(f"order.{extension}").write_bytes(encode())
