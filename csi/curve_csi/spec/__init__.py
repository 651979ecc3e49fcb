"""Rules of the CSI specification that both drivers share. These modules perform no I/O.

`validation` checks request fields, `capacity` chooses a volume size, `topology` builds topology segments, and `health`
builds volume conditions. `labels` names the labels that the drivers set in Curve. `other_driver` recognizes an ID
that was sent to the wrong driver.
"""
