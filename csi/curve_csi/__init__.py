"""The CSI drivers of Curve: `block` and `fs`. The modules beside them are what both use."""

import curve_storage as curve_storage  # first of all: it sets what gRPC reads at its import
