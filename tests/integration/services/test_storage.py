"""The tests of all that is stored once more, with this folder's `start_server`: on PostgreSQL and S3."""

import pytest

from tests.integration.coordinator.test_continuation import *  # noqa: F403
from tests.integration.coordinator.test_feed import *  # noqa: F403
from tests.integration.coordinator.test_filling import *  # noqa: F403
from tests.integration.coordinator.test_retention import *  # noqa: F403
from tests.integration.coordinator.test_statuses import *  # noqa: F403
from tests.integration.coordinator.test_storage import *  # noqa: F403

pytestmark = [pytest.mark.postgres, pytest.mark.s3]

# These use no server, or one of their own.
del test_a_folder_that_cannot_be_used_is_one_sentence, test_the_coordinator_does_not_import_torch  # noqa: F821
del test_the_storage_fee_must_pay_for_the_plan_until_the_deadline  # noqa: F821
# This one watches an unfinished upload in the folder of blobs.
del test_junk_cannot_be_on_its_way_while_the_job_file_arrives  # noqa: F821
