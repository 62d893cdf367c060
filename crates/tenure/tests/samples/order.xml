<?xml version='1.0' encoding='iso-8859-1'?>
<order seq="18446744073709551615">
  <item>Käse &amp; &lt;Brot&gt; &#8364;</item>
  <total currency="EUR">12345678901234567890.10</total>
  <item />
</order>