import { t } from "tap";
import { testImage } from "./test-image.ts";

t.test("the amd64 image, on UEFI", (t) => testImage(t, "amd64"));
